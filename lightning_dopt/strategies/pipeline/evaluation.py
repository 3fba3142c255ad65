"""The model that a pipeline evaluates and saves: the mean of all replicas, with the stages of all ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

from torch.optim import Optimizer

from lightning_dopt.lightning import TrainerFn
from lightning_dopt.strategies import _private
from lightning_dopt.strategies.pipeline.checkpoints import PipelineCheckpoints
from lightning_dopt.strategies.pipeline.ranks import PipelineRanks
from lightning_dopt.strategies.pipeline.step import StagedStep


class PipelineEvaluation(PipelineRanks):
    """Runs steps of validation and test, and collects the whole model for checkpoints and after ``fit``."""

    outputs: Literal["all", "last"]
    whole_at_end: bool
    staged: StagedStep | None = None
    _checkpoints: PipelineCheckpoints

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step on all ranks, or only on that of the last stage."""
        step = super().validation_step
        return self._evaluated(lambda: step(*args, **kwargs))

    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step on all ranks, or only on that of the last stage."""
        step = super().test_step
        return self._evaluated(lambda: step(*args, **kwargs))

    def _evaluated(self, step: Callable[[], Any]) -> Any:
        assert self.staged is not None
        return self.staged.evaluate_on_last(step) if self.outputs == "last" else step()

    def on_validation_start(self) -> None:
        """Swap in the mean of all replicas, if there are several."""
        super().on_validation_start()
        if self.replicas is not None and self._trainer.state.fn == TrainerFn.FITTING:
            self.replicas.consensus.show()

    def on_validation_end(self) -> None:
        """Swap the replica's own weights back in."""
        if self.replicas is not None and self._trainer.state.fn == TrainerFn.FITTING:
            self.replicas.consensus.hide()
        super().on_validation_end()

    def finish_training(self) -> None:
        """Make the module whole again, with the mean of all replicas."""
        if self.parts is not None and not self.interrupted:
            self._checkpoints.end()
            if self.replicas is not None:
                self.replicas.finish()
            if self.whole_at_end:
                with self._answers("weights of all stages"):
                    self.parts.fill()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The whole model on the rank that writes checkpoints: the mean of all replicas. Collective."""
        if self.parts is None or self.interrupted:
            return super().lightning_module_state_dict()
        with self._answers("weights for a checkpoint"):
            return self._checkpoints.state_dict()

    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """The optimizer state of the whole model on the rank that writes checkpoints. Collective."""
        inner = _private.unwrap_optimizer(optimizer)
        if self.parts is None or self.interrupted:
            return super().optimizer_state(inner)
        with self._answers("optimizer states for a checkpoint"):
            return self._checkpoints.optimizer_state(inner)

    def load_model_state_dict(self, checkpoint: Any, strict: bool = True) -> None:
        """Load the weights of this rank's stages."""
        if self.parts is not None and self.parts.freed:
            self.parts.load_state_dict(checkpoint["state_dict"], strict)
        else:
            super().load_model_state_dict(checkpoint, strict)

    def load_optimizer_state_dict(self, checkpoint: Any) -> None:
        """Load the optimizer states of this rank's stages."""
        self._checkpoints.load_optimizers(checkpoint)
