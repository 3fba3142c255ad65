"""Warns of collectives that the user's code calls in every step: they cross the slow link, and no ledger counts them."""

from __future__ import annotations

from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.lightning._private import count_collectives

IN_A_ROW = 4
"""After so many steps in a row with a collective, the loop is taken to call one in every step."""


class UserCollectives:
    """Watches the counter of the default process group. Plans have groups of their own."""

    def __init__(self) -> None:
        self._count = count_collectives()
        self._in_a_row = 0
        self._reset_step()

    def _reset_step(self) -> None:
        self._in_loop = False
        self._in_optimizer = False
        self._is_ignored = False

    def _count_has_changed(self) -> bool:
        before = self._count
        self._count = count_collectives()
        return self._count != before

    def ignore_step(self) -> None:
        """Leave the next step out of the count: the run itself has used the group."""
        self._is_ignored = True

    def before_optimizer(self) -> None:
        """Note the collectives since the last step of an optimizer."""
        self._in_loop |= self._count_has_changed()

    def after_optimizer(self) -> None:
        """Note the collectives within the step of an optimizer."""
        self._in_optimizer |= self._count_has_changed()

    def after_step(self) -> bool:
        """Warn if the last steps have all had a collective, and return whether a warning was given."""
        in_optimizer = self._in_optimizer
        had_collective = self._in_loop or in_optimizer
        is_ignored = self._is_ignored
        self._reset_step()
        if is_ignored:
            return False
        if had_collective:
            self._in_a_row += 1
        else:
            self._in_a_row = 0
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
