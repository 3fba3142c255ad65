"""The model that validation measures and that remains after training: the mean of all replicas, or each rank's own."""

from __future__ import annotations

from typing import Any

from lightning_dopt.strategies.base.meter import exact
from lightning_dopt.strategies.replica.agreement import Agreement
from lightning_dopt.strategies.replica.around_callbacks import AfterCallbacks
from lightning_dopt.strategies.replica.checkpoints import ReplicaCheckpoints
from lightning_dopt.strategies.replica.places import Place


class ReplicaEvaluation(Agreement):
    """Swaps the consensus model into the module for validation and checkpoints, and leaves it there after ``fit``."""

    _checkpoints: ReplicaCheckpoints

    def before_validation(self) -> None:
        """Swap the consensus model in, before any callback of validation."""
        self._checkpoints.hide()
        if self.consensus is not None and self.fitting and self.evaluate != "local":
            self._compare_places(Place.VALIDATION)
            self.consensus.show()

    def after_validation_callbacks(self) -> None:
        """Average weights that callbacks have swapped in, so that all ranks measure one model."""
        if self.consensus is not None and self.fitting:
            self.consensus.renew()

    def on_validation_start(self) -> None:
        """Keep the random state, and stop the clock of a rank's speed."""
        super().on_validation_start()
        if self.pacer is not None:
            self.pacer.rest()

    def log_distance(self) -> None:
        """Log the distance between replicas when validation began, and the bytes sent until then."""
        module = self.lightning_module
        if self.consensus is None or not self.fitting or module is None:
            return
        if self.consensus.distance is not None:
            module.log("consensus/distance", exact(self.consensus.distance), sync_dist=True)
        module.log("comm/bytes", exact(self.ledger.bytes), sync_dist=True)
        module.log("comm/total_bytes", exact(self.ledger.total), sync_dist=True)

    def on_validation_end(self) -> None:
        """Swap the replica's own weights back in after all callbacks, unless one has written others."""
        if self.consensus is not None and self.consensus.shown and self.driver is not None:
            if self.consensus.hide():
                self._writes.write()
            self._writes.synced()  # the swap itself is no write
        super().on_validation_end()

    def finish_training(self) -> None:
        """Complete the plan, and leave the consensus model in the module of every rank."""
        self.end_training()
        self._trainer.callbacks.append(AfterCallbacks(self))

    def after_training_callbacks(self) -> None:
        """Average a final model that hooks have replaced on every rank."""
        if self.consensus is not None and not self.interrupted:
            self.consensus.unite()

    def on_train_end(self) -> None:
        """Leave one model on all ranks, also after the module's own hook."""
        self.after_training_callbacks()
        super().on_train_end()

    def end_training(self) -> None:
        """The work of :meth:`finish_training`, which is not called if a finished run is started again."""
        self._checkpoints.hide()
        done = self._checkpoints.ended or self.interrupted
        if self.driver is None or self.consensus is None or done:
            return
        self._compare_places(Place.END)
        self._checkpoints.end()  # before finish() changes the state from which training can be resumed
        self.driver.finish(as_it_is=self.consensus.compresses_final_mean)
        for parameter in self.driver.engine.parameters.values():  # frees memory for the mean
            parameter.grad = None
        if self.evaluate != "local":
            self._unite_optimizers()
            self.consensus.leave()
        else:
            with self.consensus.model():
                self._checkpoints.keep_consensus()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The state dict of the consensus model. Collective during ``fit``."""
        return self._checkpoints.state_dict()

    def own_checkpoint(self) -> dict[str, Any]:
        """A complete checkpoint of this replica during ``fit``, in main memory, made without communication."""
        return self._checkpoints.own_checkpoint()

    def _anchor_cuts(self) -> dict[int, list[int]]:
        """The layouts of the anchors in :meth:`own_checkpoint`."""
        return self._checkpoints.cuts()
