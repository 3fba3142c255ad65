"""Rounds of an elastic run between two batches, and the model that its workers share."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
from typing_extensions import override

from lightning_dopt.engine.equal import same_but_for_rounding
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule
from lightning_dopt.strategies.base import log_rows
from lightning_dopt.strategies.base.mean_model import MeanModel
from lightning_dopt.strategies.base.replica import Replica
from lightning_dopt.strategies.base.weights import WeightSwap
from lightning_dopt.strategies.elastic.runtime import ElasticEngine, ElasticRounds


class AnchorModel(MeanModel):
    """The anchors, which are equal on all members between rounds, as mean model. It needs no communication."""

    engine: ElasticEngine
    _shows_anchors = False

    @override
    def measure(self) -> None:
        """Do nothing: between rounds, members do not communicate."""

    @override
    def model(self, read_only: bool = False) -> WeightSwap:
        """The anchors, to be swapped in."""
        with torch.no_grad():
            return WeightSwap(self.engine, self.engine.anchors())

    @override
    def renew(self) -> None:
        """Do nothing: between rounds, members do not communicate."""

    @override
    def share_assigned(self) -> None:
        """Do nothing, for the same reason."""

    @override
    def show(self, read_only: bool = False, validates: bool = False) -> None:
        super().show(read_only, validates)
        self._shows_anchors = not self.engine.written

    @override
    def hide(self) -> bool:
        """Swap the own weights back in. Rounding errors do not count as written weights."""
        if self.shown and self._shows_anchors:
            self.engine.flat.reclaim()
            if self._present_hashes() != self._shown_hashes and self._holds_anchors():
                self._shown_hashes = self._present_hashes()  # so that hide() does not take the rounding for a write
        return super().hide()

    def _holds_anchors(self) -> bool:
        lanes = zip(self.engine.flat.lanes, self.engine.anchors(), strict=False)
        return all(
            same_but_for_rounding(field.of(lane.live), field.of(anchor).to(lane.live.dtype))
            for lane, anchor in lanes
            for field in lane.fields
        )

    @override
    def leave(self, was_validated: bool = False) -> None:
        self._final_swap = swap = self.model()
        swap.toggle()


class ElasticReplica(Replica):
    """The replica of a worker, which agrees with the others only in rounds."""

    mean_class = AnchorModel

    @override
    def begin(self) -> None:
        """Keep the anchors, which come from the members."""
        self.has_begun = True

    @override
    def look_for_writes(self) -> None:
        """Tell the engine if the user's code has overwritten the weights. Waits for the device."""
        super().look_for_writes()
        assert isinstance(self.engine, ElasticEngine)
        if self.driver.writes.was_written():
            self.engine.written = True
            self.driver.writes.forget()


class BetweenBatches(Callback):
    """Continues the rounds after each batch, when its counters are updated, before all other callbacks.

    Args:
        rounds: The rounds of this worker.
        owner: Name of the strategy, for errors.
        changing: Makes the context in which a round may change the weights.
    """

    def __init__(self, rounds: ElasticRounds, owner: str, changing: Callable[[], AbstractContextManager[None]]) -> None:
        self.rounds, self.owner, self.changing = rounds, owner, changing
        self.ticked = 0
        self.total = math.inf

    def begin(self, trainer: Any) -> None:
        """Start with the present step and the length of training."""
        self.ticked = self.rounds.engine.step
        if len(trainer.optimizers) == 1:
            self.total = trainer.max_steps if trainer.max_steps > 0 else trainer.estimated_stepping_batches

    @override
    def on_train_batch_end(self, trainer: Any, pl_module: LightningModule, *_: Any) -> None:
        """Continue the round, if the batch ended with an optimizer step."""
        rounds, engine = self.rounds, self.rounds.engine
        if engine.step == self.ticked:
            return
        if engine.step > self.ticked + 1:
            raise RefusalError(
                f"{self.owner}: needs at most one step of the clock optimizer per training_step, because rounds "
                "end between batches"
            )
        if engine.round_ends or engine.round_begins:
            with self.changing():
                rounds.after_step()
        self.ticked = engine.step
        # This worker has missed steps, and the others have finished.
        if engine.step >= self.total and trainer.global_step < engine.step:
            trainer.should_stop = True
        numbers = {"comm/workers": rounds.world.size, "comm/lost_rounds": rounds.lost}
        log_rows.log(pl_module, numbers, on_step=True, on_epoch=False)
