"""DiPaCo: each rank trains one path through a model made of shared modules."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_flag, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import Mixing, Rescaled
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.streaming_diloco import outer_optimizer
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.what import Parameters
from lightning_dopt.topology import Complete, Groups


@method_options
def dipaco(
    paths: list[list[int]],
    modules: list[str],
    sync_every: int = 150,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.9,
    counts: list[int] | None = None,
    rescale: bool = False,
    codec: OrName[Codec] | None = None,
) -> Plan:
    """DiPaCo: each rank trains one path through a modular model; ranks that share a module train it together with DiLoCo.

    Use it to train a mixture of experts that is too large for one rank, with little communication.

    The model has levels, and several modules to choose from at each level. A rank holds one path: one module per level, under
    the same parameter names on all ranks. ``paths`` says which module each rank holds. Every ``sync_every`` steps the ranks that
    hold the same module average their changes, and Nesterov momentum moves its anchor. Parameters that no pattern in ``modules``
    matches stay local. All paths start from rank 0's weights.

    Train with ``ReplicaStrategy(evaluate="local", buffers="local")``, as the mean over different paths is meaningless. The data
    module decides which samples each path gets, for example ``PartitionedDataModule(partition="routed")``.

    Args:
        paths: For each rank, the index of its module at each level, such as ``[[0, 0], [0, 1], [1, 0], [1, 1]]``.
        modules: For each level, a pattern on the names of its parameters, such as ``["net.0.*", "net.1.*"]``.
        sync_every: Optimizer steps per round.
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1), Nesterov unless 0.
        counts: Samples of each rank, used as its weight in the mean; ``None`` weights all ranks equally.
        rescale: Multiply the mean over ``m`` ranks by ``sqrt(m)``, see :class:`~lightning_dopt.combine.Rescaled`.
        codec: Compresses the messages; ``None`` sends floats uncompressed.

    Raises:
        ValueError: an option out of range, or paths that do not have one entry per level.

    Source: Douillard et al., "DiPaCo: Distributed Path Composition", arXiv 2403.10616. The default learning rate and momentum
    were not checked against the paper.
    """
    check_int("dipaco", "sync_every", sync_every, 1)
    check_flag("dipaco", "rescale", rescale)
    if not paths or not modules or any(len(path) != len(modules) for path in paths):
        raise RefusalError(f"dipaco(paths={paths!r}, modules={modules!r}): every path needs one entry for each level")
    for alternative in (a for path in paths for a in path):
        check_int("dipaco", "paths", alternative, 0)
    if counts is not None and len(counts) != len(paths):
        raise RefusalError(f"dipaco(counts={counts!r}): must have one number for each of {len(paths)} paths")
    outer = outer_optimizer("dipaco", outer_lr, outer_momentum)
    syncs = []
    for level, match in enumerate(modules):
        chosen = [path[level] for path in paths]
        groups = [[rank for rank, a in enumerate(chosen) if a == module] for module in sorted(set(chosen))]
        topology = Complete() if len(groups) == 1 and counts is None else Groups(groups, counts)
        combine = Rescaled() if rescale else Mixing()
        syncs.append(Sync(Every(sync_every), Parameters(match), "delta", codec or Identity(), topology, combine, outer))
    return Plan(syncs)
