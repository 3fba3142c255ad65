"""The hooks through which a feature follows the training loop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from lightning_dopt.sites.features.base import SiteFeature
from lightning_dopt.strategies.machine.batches import BatchSums

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds


class Feature:
    """The half of a feature that runs on every rank. Creating it and its hooks are collective, unless they say otherwise.

    Args:
        rounds: The rounds of a machine that is about to join.
        saved: The machine's state in the checkpoint, if training is resumed.
    """

    at_site: SiteFeature | None = None
    """Its other half, if it has one. Only that of rank 0 is called."""

    def __init__(self, rounds: SiteRounds, saved: Mapping[str, Any]) -> None:
        self.rounds = rounds

    def joined(self) -> None:
        """Begin, now that the module has the run's model."""

    def follow_optimizers(self) -> None:
        """Take the loop's optimizers, after it has replaced one."""

    # ------------------------------------------------------------------ steps and syncs

    def before_step(self) -> None:
        """Act before the first batch of an optimizer step."""

    def after_step(self) -> None:
        """Act after an optimizer step, before its sync."""

    def before_sync(self) -> None:
        """Tell the other half what it needs for a sync."""

    def trained(self, count: float, sums: BatchSums) -> None:
        """Take the weight of all ranks' batches since the last call, and the sums of this rank. On rank 0 only."""

    def for_ranks(self) -> Any:
        """Return plain data for :meth:`follow`, after joining and after each sync. On rank 0 only."""

    def follow(self, data: Any) -> None:
        """Take the result of :meth:`for_ranks`, before the loop moves to the run's step."""

    # ------------------------------------------------------------------ the end, and the state

    def after_last_round(self) -> None:
        """Act when a sync has put the last model into the module."""

    def after_last_batch(self) -> None:
        """Act before the last validation. A loop may call this more than once."""

    def finished(self) -> None:
        """Act after the machine has left the run, before the script's last hooks."""

    def after_last_hooks(self, all_have_written: bool) -> None:
        """See :meth:`SiteRounds.after_last_hooks`."""

    def close(self, was_interrupted: bool) -> None:
        """Remove hooks, and end the work in the background. Not collective."""

    def state_dict(self) -> dict[str, Any]:
        """Return entries of ``saved`` for a later start. Not collective."""
        return {}
