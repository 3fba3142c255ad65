"""The model that a pipeline evaluates and saves: the mean of all replicas, with the stages of all ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.patch import patched
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, TrainerFn, _private
from lightning_dopt.strategies.base.whole import WholeModel
from lightning_dopt.strategies.pipeline.checkpoints import PipelineCheckpoints
from lightning_dopt.strategies.pipeline.own_stages import OwnStageCheckpoints, loader_of
from lightning_dopt.strategies.pipeline.ranks import PipelineRanks
from lightning_dopt.strategies.pipeline.step import StagedStep


class PipelineEvaluation(WholeModel, PipelineRanks):
    """Runs steps of validation and test, and collects the whole model for checkpoints and after ``fit``."""

    outputs: Literal["all", "last"]
    whole_at_end: bool
    staged: StagedStep | None = None
    _checkpoints: PipelineCheckpoints
    _show: Callable[[], None] | None = None

    @property
    def _loads_own_stage(self) -> bool:
        """Whether the model may fit on no rank. Its outputs and its weights then stay where they are."""
        return loader_of(self.lightning_module) is not None

    @override
    def connect(self, model: LightningModule) -> None:
        """Choose the kind of checkpoints, which are loaded before :meth:`setup`.

        Raises:
            ValueError: the module loads only its own stage, and the launcher needs all of it.
        """
        super().connect(model)
        kind = OwnStageCheckpoints if self._loads_own_stage else PipelineCheckpoints
        if type(self._checkpoints) is not kind:
            self._checkpoints = kind(self)
        if self._loads_own_stage and self._start_method != "popen":
            raise RefusalError(
                f"{type(self).__name__}(start_method={self._start_method!r}): would return the whole model to one process; "
                "use 'popen' for a split model"
            )

    @override
    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step on all ranks, or only on that of the last stage."""
        return self._evaluated(partial(super().validation_step, *args, **kwargs))

    @override
    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step on all ranks, or only on that of the last stage."""
        return self._evaluated(partial(super().test_step, *args, **kwargs))

    @override
    def predict_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step on all ranks."""
        with patched(self.staged, in_step=True):
            return super().predict_step(*args, **kwargs)

    def _evaluated(self, step: Callable[[], Any]) -> Any:
        assert self.staged is not None
        with patched(self.staged, in_step=True):
            if self.outputs == "last" or self._loads_own_stage:
                return self.staged.evaluate_on_last(step)
            return step()

    @override
    def on_validation_start(self) -> None:
        """Swap in the mean of all replicas, if there are several."""
        super().on_validation_start()
        if self._trainer.state.fn != TrainerFn.FITTING:
            return
        assert self.parts is not None
        self._follow_hooks()
        self._share_buffers()
        self._show = self.parts.hide()  # before training they are still on the host
        if self.replicas is not None:
            self.replicas.mean.show(validates=True)

    @override
    def on_validation_end(self) -> None:
        """Swap the replica's own weights back in."""
        if self.replicas is not None and self._trainer.state.fn == TrainerFn.FITTING:
            self.replicas.mean.hide()
        self._end_hiding()
        super().on_validation_end()

    def _end_hiding(self) -> None:
        show, self._show = self._show, None
        if show is not None:
            show()

    def _follow_hooks(self) -> None:
        """Before training, give all ranks what hooks have loaded on rank 0. Collective."""
        assert self.parts is not None
        with self._name_failed_rank("start of the stages"):
            if self.parts.follow() and self.replicas is not None:
                self.replicas.reconnect()

    @override
    def finish_training(self) -> None:
        """Make the module whole again, with the mean of all replicas."""
        if self.parts is None or self.interrupted:
            return
        self._share_buffers()
        self._checkpoints.end()
        if self.replicas is not None:
            self._agree_on_writes()
            self.replicas.leave_mean(self._unite_optimizers)
        if self._loads_own_stage:
            return
        if self.whole_at_end or self._start_method != "popen":  # Lightning returns rank 0's module to the parent
            with self._name_failed_rank("weights of all stages"):
                self.parts.fill()
                for optimizer in map(_private.unwrap_optimizer, self.optimizers):
                    if hasattr(optimizer, "eval"):  # schedule-free: it computes the final weights from its states
                        self.parts.fill_states(optimizer)

    def _share_buffers(self) -> None:
        if self.parts is not None and self.staged is not None and self._mesh is not None:
            with self._name_failed_rank("buffers of the module"):
                self.parts.share_buffers(self.staged.last, self._own_pipeline())

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The whole model on the rank that writes checkpoints: the mean of all replicas. Collective."""
        self._refuse_within_whole_model()
        if self.parts is None or self.interrupted:
            return super().lightning_module_state_dict()
        self._share_buffers()
        with self._name_failed_rank("weights for a checkpoint"):
            return self._checkpoints.state_dict()

    @override
    def optimizer_state(self, optimizer: Optimizer) -> dict[str, Any]:
        """The optimizer state of the whole model on the rank that writes checkpoints. Collective."""
        inner = _private.unwrap_optimizer(optimizer)
        if self.parts is None or self.interrupted:
            return super().optimizer_state(inner)
        with self._name_failed_rank("optimizer states for a checkpoint"):
            return self._checkpoints.optimizer_state(inner)

    @override
    def load_optimizer_state_dict(self, checkpoint: Any) -> None:
        """Load the optimizer states of this rank's stages."""
        self._checkpoints.load_optimizers(checkpoint)

    # ------------------------------------------------------------------ the whole model

    @override
    def _is_spread(self) -> bool:
        return self.parts is not None and self.parts.module is self.lightning_module

    @override
    def _gather_model(self, device: torch.device) -> dict[str, Tensor]:
        assert self.parts is not None
        if self._loads_own_stage:
            raise RefusalError("whole_model(): no rank loads all of a split model; use `dopt export` on its checkpoint")
        self._share_buffers()
        with self._checkpoints.mean_model():
            return self.parts.gather(device)

    @override
    def _ordinary_module(self) -> AbstractContextManager[None]:
        assert self.staged is not None
        return self.staged.usual_forward()

    @override
    def _take_values(self, values: Mapping[str, Tensor]) -> None:
        assert self.parts is not None
        self.parts.take(values)
