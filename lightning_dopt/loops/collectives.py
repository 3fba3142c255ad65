"""Warns of collectives that the user's code calls in every step: they cross the slow link, and no ledger counts them."""

from __future__ import annotations

from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.lightning._private import count_collectives

IN_A_ROW = 4
"""Steps with a collective, from which on it counts as a part of each step."""


class UserCollectives:
    """Watches the counter of the default process group. Plans have groups of their own."""

    def __init__(self) -> None:
        self._count = count_collectives()
        self._in_a_row = 0
        self._in_loop = self._in_optimizer = self._excused = False

    def _has_moved(self) -> bool:
        before, self._count = self._count, count_collectives()
        return self._count != before

    def excuse(self) -> None:
        """Leave the next step out of the count: the run itself has used the group."""
        self._excused = True

    def before_optimizer(self) -> None:
        """Note the collectives since the last step of an optimizer."""
        self._in_loop |= self._has_moved()

    def after_optimizer(self) -> None:
        """Note the collectives within the step of an optimizer."""
        self._in_optimizer |= self._has_moved()

    def after_step(self) -> bool:
        """Warn if the last steps have all had a collective, and return whether so."""
        in_loop, in_optimizer, excused = self._in_loop, self._in_optimizer, self._excused
        self._in_loop = self._in_optimizer = self._excused = False
        if excused:
            return False
        self._in_a_row = self._in_a_row + 1 if in_loop or in_optimizer else 0
        if self._in_a_row < IN_A_ROW:
            return False
        if in_optimizer:
            rank_zero_warn(
                "optimizer.step() calls a collective in every step, which waits for the link. An optimizer that divides its work "
                "among ranks also needs equal gradients, which replicas do not have; use its form for a single device"
            )
        else:
            rank_zero_warn(
                "the training code calls a collective in every step, such as an all-reduce or a gather, which waits for the link; "
                "remove it, or call it only in steps that log"
            )
        return True
