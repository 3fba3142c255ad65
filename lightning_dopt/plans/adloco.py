"""AdLoCo: DiLoCo in several groups of ranks, which are merged one after another."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import GossipMomentum
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every
from lightning_dopt.topology import Complete, Groups, Switch
from lightning_dopt.topology.base import Topology


@method_options
def adloco(
    trainers: list[list[int]] | None = None,
    sync_every: int = 200,
    outer_lr: float = 0.5,
    merge_every: int = 2,
) -> Plan:
    """DiLoCo within groups of ranks ("trainers"). Every few rounds the two smallest groups are merged into one.

    Use it to explore several models at the start and to end with one. Each group trains its own model. Every ``sync_every``
    steps, ``anchor <- anchor - outer_lr (anchor - mean)`` within the group. In the first round after a merge the anchors are
    also averaged, weighted by the number of ranks that trained them. The mean over all ranks is the same as without the merge.
    Once one group is left, this is DiLoCo with SGD as the outer optimizer. No rank leaves, and each rank keeps its data.

    The paper's adaptive batch sizes are a callback, :class:`~lightning_dopt.callbacks.AdaptiveBatch`. All ranks use the same
    batch size there. Groups are therefore chosen and weighted by their number of ranks, not by requested batch size.

    Args:
        trainers: The ranks of each group at the start; ``None`` means one group of all ranks.
        sync_every: Optimizer steps per round.
        outer_lr: Outer learning rate, without momentum.
        merge_every: Rounds between merges.

    Raises:
        ValueError: an option out of range, or groups that do not contain every rank exactly once.

    Source: "AdLoCo", arXiv 2508.18182; learning rates and merging rule follow the authors' code.
    """
    check_int("adloco", "sync_every", sync_every, 1)
    check_float("adloco", "outer_lr", outer_lr, 0.0, open_low=True)
    check_int("adloco", "merge_every", merge_every, 1)
    try:
        groups = Groups(trainers).members if trainers is not None else []
    except ValueError as error:
        raise RefusalError(f"adloco(trainers={trainers!r}): must name every rank from 0 on exactly once") from error
    phases: list[tuple[int | None, Topology]] = []
    while len(groups) > 1:
        phases.append(((len(phases) + 1) * merge_every, Groups(groups)))
        first, second, *rest = sorted(groups, key=lambda group: (len(group), group))
        groups = sorted([*rest, sorted(first + second)])
    topology = Switch([*phases, (None, Complete())]) if phases else Complete()
    outer = GossipMomentum(0.0, outer_lr, 1.0)  # pull=1: the anchors of a merged group are equal after one round
    return Plan([Sync(Every(sync_every), signal="value", topology=topology, outer=outer)])
