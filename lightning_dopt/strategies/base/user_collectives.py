"""Warns of collectives that the user's code calls in every step: they cross the slow link, and no ledger counts them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from lightning_dopt._utils import user_code
from lightning_dopt.comm import groups
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.lightning._private import count_collectives, ranks_of_groups
from lightning_dopt.plan import Plan
from lightning_dopt.sync.two_levels import keeps_replicas_equal

IN_A_ROW = 4
"""After so many steps in a row with a collective, the loop is taken to call one in every step."""
_DIVIDED = (
    "An optimizer that divides its work among ranks also needs equal gradients, which replicas do not have; "
    "use its single-device version"
)
_IN_OPTIMIZER = f"optimizer.step() calls a collective in every step, which waits for the link. {_DIVIDED}"
_IN_LOOP = (
    "the training code calls a collective in every step, such as an all-reduce or a gather, which waits for the link; "
    "remove it, or call it only in steps that log"
)
_IN_MODULE = (
    "the module calls a collective in every step, which waits for the link; remove all_reduce, dist_sync_on_step=True "
    "and the like from training"
)
_AT_LINE = (
    "this line calls a collective in every step, which waits for the link; training is faster if it does so only in "
    "steps that log"
)


def has_own_steps(plan: Plan) -> bool:
    """Return whether ranks take steps without waiting for all others."""
    has_local_steps = any(sync.when.period != 1 for sync in plan)
    return has_local_steps or (bool(plan.syncs) and not keeps_replicas_equal(plan.between_replicas()))


class UserCollectives:
    """Watches the counters of the default process group and of the user's own. Plans have separate groups.

    Args:
        plan: The plan. If it keeps all replicas equal in every step, nothing is watched.
        world_size: The number of ranks.
        per_machine: The ranks of one machine. A group within one of several machines does not use the link.
    """

    def __init__(self, plan: Plan, world_size: int, per_machine: int) -> None:
        self._is_watching = world_size > 1 and has_own_steps(plan)
        self._per_machine = per_machine if per_machine < world_size else 1
        self._count = self._total()
        self._in_a_row = 0
        self._finding = ""
        """The warning that the present step would deserve."""
        self._line: user_code.SourceLine | None = None
        self._is_ignored = False

    def _total(self) -> int:
        if not self._is_watching:
            return 0
        total = 0
        for group, ranks in list(ranks_of_groups().items()):
            if not groups.is_ours(group) and min(ranks) // self._per_machine != max(ranks) // self._per_machine:
                total += count_collectives(group)
        return total

    def _count_has_changed(self) -> bool:
        before = self._count
        self._count = self._total()
        return self._count != before

    def ignore_step(self) -> None:
        """Leave the next step out of the count: the run itself has used the group."""
        self._is_ignored = True

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Within the block, collectives are the run's own."""
        before = self._total()
        yield
        self._count += self._total() - before

    def before_optimizer(self) -> None:
        """Note the collectives since the last step of an optimizer."""
        if self._count_has_changed() and not self._finding:
            self._finding = _IN_LOOP

    def after_optimizer(self) -> None:
        """Note the collectives within the step of an optimizer."""
        if self._count_has_changed():
            self._finding = _IN_OPTIMIZER

    def before_trainer_batch(self) -> None:
        """Forget the collectives between two batches, where a Trainer validates and saves."""
        self._count = self._total()
        self._finding = ""

    @property
    def _warns_next(self) -> bool:
        """Whether one more step with a collective is warned of. Only that step pays for finding the line."""
        return self._is_watching and self._in_a_row == IN_A_ROW - 1

    def on_strategy_collective(self) -> None:
        """Note the line that has asked the strategy for a collective."""
        if self._is_watching and not self._finding:
            self._finding = _AT_LINE
            if self._warns_next:
                self._line = user_code.caller()

    def after_forward(self, module: Any) -> None:
        """Note the collectives of a module, before its optimizer adds any."""
        if self._warns_next:
            self._blame(_IN_MODULE, module.training_step)

    def after_trainer_step(self, module: Any, optimizer: Any = None) -> None:
        """End a step of a Trainer. Under manual optimization the module calls the optimizers, and none is given."""
        if self._warns_next and optimizer is not None and user_code.definition(type(optimizer).step):
            self._blame(_IN_OPTIMIZER, type(optimizer).step)
        else:
            self._blame(_IN_MODULE, module.training_step)
        self.after_step()

    def _blame(self, finding: str, function: Any) -> None:
        if self._count_has_changed() and not self._finding:
            self._finding = finding
            self._line = user_code.definition(function)

    def after_step(self) -> None:
        """Warn once if the last steps have all had a collective."""
        finding = self._finding
        self._finding = ""
        if self._is_ignored:
            self._is_ignored = False
            return
        self._in_a_row = self._in_a_row + 1 if finding else 0
        if self._is_watching and self._in_a_row >= IN_A_ROW:
            self._is_watching = False
            rank_zero_warn(finding, self._line)
