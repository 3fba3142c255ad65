"""The model that validation measures and that remains after training: the mean of all replicas, or each rank's own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, Protocol

from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.strategies.base import log_rows
from lightning_dopt.strategies.base.consensus import ConsensusModel
from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.replica.agreement import Agreement
from lightning_dopt.strategies.replica.checkpoints import ReplicaCheckpoints
from lightning_dopt.strategies.replica.places import Place


class EvaluatedReplica(Protocol):
    """The attributes of a strategy that :class:`Evaluation` uses."""

    evaluate: Literal["auto", "consensus", "anchor", "local"]
    consensus: ConsensusModel | None
    ledger: Ledger


class Evaluation:
    """Swaps the consensus model into the module for the validations of one fit, and leaves it there at the end.

    Args:
        replica: The strategy.
        driver: Runs the plan.
        agreement: Checks that all ranks have come, before their weights are averaged.
        checkpoints: Keeps what checkpoints need after the end of training.
    """

    def __init__(
        self, replica: EvaluatedReplica, driver: PlanDriver, agreement: Agreement, checkpoints: ReplicaCheckpoints
    ) -> None:
        self._replica = replica
        self._driver = driver
        self._agreement = agreement
        self._checkpoints = checkpoints

    @property
    def _consensus(self) -> ConsensusModel:
        """The consensus model of the present engine. Any agreement may replace both."""
        assert self._replica.consensus is not None
        return self._replica.consensus

    def begin_validation(self) -> None:
        """Swap the consensus model in, unless each rank validates its own weights. Collective."""
        if self._replica.evaluate != "local":
            self._driver.writes.settle()
            self._agreement.compare_places(Place.VALIDATION)
            self._consensus.show(validates=True)

    def log(self) -> None:
        """Log the distance between replicas when validation began, and the bytes sent until then. Collective."""
        module = self._driver.module
        ledger = self._replica.ledger
        log_rows.note(module, self._driver.meter.numbers(self._driver.engine))
        if self._consensus.distance is not None:
            log_rows.log(module, {"consensus/distance": self._consensus.distance}, sync_dist=True)
        log_rows.log(module, {"comm/bytes": ledger.bytes, "comm/total_bytes": ledger.total}, sync_dist=True)

    def end_validation(self) -> None:
        """Swap the replica's own weights back in, unless a callback has written others."""
        if not self._consensus.shown:
            return
        self._consensus.share_assigned()
        hide_again = self._consensus.way_back()
        was_written = self._consensus.hide()
        if was_written:
            self._driver.writes.write_unless_undone(hide_again)
        # The swap itself must not count as a write.
        self._driver.writes.synced()

    def end_training(self, average_optimizers: Callable[[], None]) -> None:
        """Complete the plan and compute the final model, unless that has happened. Collective.

        Args:
            average_optimizers: Averages the copies of the weights that optimizers keep.
        """
        if self._checkpoints.ended:
            return
        self._driver.writes.settle()
        self._agreement.compare_places(Place.END)
        # This comes first, because finish() changes the state from which training can be resumed.
        self._checkpoints.end()
        # A pooled round in flight would move the model that a callback may have chosen.
        self._driver.finish(as_it_is=self._consensus.compresses_final_mean or self._driver.engine.plan.pools)
        # The mean needs the memory of the gradients.
        for parameter in self._driver.engine.parameters.values():
            parameter.grad = None
        if self._replica.evaluate == "local":
            # The module keeps its own weights, but main files still get the mean.
            with self._consensus.model():
                self._checkpoints.keep_consensus()
        else:
            average_optimizers()
            self._consensus.leave(self._driver.engine.keeps_validated)
