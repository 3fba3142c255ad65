"""NoLoCo: DiLoCo without an all-reduce. Random pairs of ranks average in each round."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import GossipMomentum
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.gossip import codec_for_values
from lightning_dopt.sync.apply import Blocking, Delay
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.what import Fragment, Pattern
from lightning_dopt.topology import RandomGroups, RandomPairs


@method_options
def noloco(
    sync_every: int = 50,
    alpha: float = 0.5,
    beta: float = 0.7,
    gamma: float = 0.7,
    overlap: int = 0,
    fragments: int = 1,
    pattern: Pattern = "strided",
    codec: OrName[Codec] | None = None,
    seed: int = 0,
    group: int = 2,
) -> Plan:
    """NoLoCo: DiLoCo in which each rank exchanges with one random partner per round, instead of an all-reduce.

    Use it instead of :func:`diloco` with many ranks or unreliable links: a round waits for two ranks only, and costs one message of
    the size of the model for any world size. Replicas stay close but never become equal.

    ``d <- alpha d - beta D - gamma (a - A)``, ``a <- a + d``, ``x <- a`` with the pair's mean change ``D`` and mean anchor ``A``.
    The paper sends both ``D`` and the anchor. A single message is enough for any ``gamma``, see
    :class:`~lightning_dopt.outer.GossipMomentum`.

    Args:
        sync_every: Optimizer steps per round (H).
        alpha: Outer momentum in [0, 1).
        beta: Outer learning rate.
        gamma: How strongly the anchors of a pair are pulled together. With many ranks it must be below ``2 (1 - alpha^2)``, or
            replicas diverge; a warning is given otherwise.
        overlap: Optimizer steps that a message may take, below ``sync_every``. Progress made in the meantime is kept.
        fragments: Number of parts of the model, which are sent at different steps and to different partners.
        pattern: How blocks of the model are assigned to fragments, see :class:`~lightning_dopt.Fragment`.
        codec: Compresses the messages. A lossy compressor is wrapped in ``Difference``, which needs two copies of the model for
            every other rank, as pairs change.
        seed: Seed of the random pairs.
        group: Ranks per group. In groups of more than two, each rank exchanges with all others of its group.

    Raises:
        ValueError: an option out of range.

    Source: Kolehmainen et al., "NoLoCo: No-all-reduce Low Communication Training Method for Large Models", arXiv 2506.10911.
    """
    assert not isinstance(codec, str)
    check_int("noloco", "sync_every", sync_every, 1)
    check_float("noloco", "alpha", alpha, 0.0, 1.0, open_high=True)
    check_float("noloco", "beta", beta, 0.0, open_low=True)
    check_float("noloco", "gamma", gamma, 0.0, open_low=True)
    check_int("noloco", "fragments", fragments, 1)
    check_int("noloco", "overlap", overlap, 0)
    check_int("noloco", "seed", seed, 0)
    check_int("noloco", "group", group, 2)
    if max(fragments, overlap + 1) > sync_every:
        raise RefusalError(
            f"noloco(sync_every={sync_every}, fragments={fragments}, overlap={overlap}): needs at least fragments and more "
            "than overlap steps per round"
        )
    return Plan(
        [
            Sync(
                Every(sync_every, p * sync_every // fragments),
                Fragment(p, fragments, pattern) if fragments > 1 else "parameters",
                "value",
                codec_for_values(codec if codec is not None else Identity()),
                RandomPairs(seed + p) if group == 2 else RandomGroups(group, seed + p),
                outer=GossipMomentum(alpha, beta, gamma),
                apply=Delay(overlap) if overlap else Blocking(),
            )
            for p in range(fragments)
        ]
    )
