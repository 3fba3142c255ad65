"""Single merging: infrequent gossip during training, then one global average."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import After, AtEnd, Every, Until
from lightning_dopt.topology import RandomPairs
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.thinned import Thinned


@method_options
def single_merge(
    sync_every: int = 100,
    p: float = 0.2,
    topology: OrName[Topology] | None = None,
    dense_from: int | None = None,
    dense_steps: int = 0,
    seed: int = 0,
) -> Plan:
    """Single merging: infrequent gossip between random pairs, then one global average after the last step.

    Use it with a very small communication budget. The local models are poor, but their average is good at any time (see the
    callback ``Mergeability``). If the budget allows more communication, use it late in training: ``dense_from`` and ``dense_steps``
    add a period with a global average in every step.

    Args:
        sync_every: Optimizer steps between gossip rounds.
        p: Probability in (0, 1] that a pair exchanges in a round.
        topology: Communication graph with symmetric weights; ``None`` means random pairs.
        dense_from: Optimizer step after which the period of global averages begins; ``None`` for none.
        dense_steps: Length of this period in optimizer steps.
        seed: Seed of the random pairs.

    Raises:
        ValueError: an option out of range, or only one of ``dense_from`` and ``dense_steps``.

    Source: "A single merging suffices", arXiv 2507.06542. Here pairs are drawn from a common seed, so every round preserves the
    mean.
    """
    assert not isinstance(topology, str)
    check_int("single_merge", "sync_every", sync_every, 1)
    check_float("single_merge", "p", p, 0.0, 1.0, open_low=True)
    check_int("single_merge", "dense_steps", dense_steps, 0)
    check_int("single_merge", "seed", seed, 0)
    if (dense_from is None) != (dense_steps == 0):
        raise RefusalError(
            f"single_merge(dense_from={dense_from!r}, dense_steps={dense_steps!r}): give both or neither"
        )
    topology = topology or RandomPairs(seed)
    sparse = Sync(Every(sync_every), signal="value", topology=Thinned(topology, p, seed + 1) if p < 1 else topology)
    window = []
    if dense_from is not None:
        window = [Sync(After(check_int("single_merge", "dense_from", dense_from, 0), Until(dense_steps, Every(1))))]
    return Plan([sparse, *window, Sync(AtEnd())])
