"""``--model.model_ema``: timm's exponential moving average of the weights."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from timm.utils import ModelEmaV3
from torch import Tensor, nn
from typing_extensions import override

from lightning_dopt.callbacks.run_state import has_whole_model
from lightning_dopt.lightning import Callback, Trainer, rank_zero_warn
from lightning_dopt.strategies import ReplicaStrategy
from lightning_dopt.sync.two_levels import keeps_replicas_equal

from .._common.errors import InputError

_TRAINED = "current_model_state"
"""As with Lightning's ``WeightAveraging``, a checkpoint has the trained weights here, and their average as ``state_dict``."""


class ModelEma(Callback):
    """Averages the weights and buffers of a module over time, and leaves the average in the module at the end.

    Args:
        decay: The weight of the old average in each step.
        warmup: Raise the decay gradually, as timm does.
    """

    def __init__(self, decay: float, warmup: bool) -> None:
        self.decay = decay
        self.warmup = warmup
        # The machines of a hosted run agree on every module that is an attribute of a callback.
        self._ema: Any = None
        self._names: list[str] = []
        self._loaded: dict[str, Tensor] = {}
        self._step = 0

    @property
    def average(self) -> dict[str, Tensor]:
        """The average, as a state dict of the module; empty outside of a fit."""
        if self._ema is None:
            return {}
        return dict(zip(self._names, self._ema.state_dict().values(), strict=True))

    @override
    def setup(self, trainer: Trainer, pl_module: Any, stage: str) -> None:
        self._ema = None  # a fit that has failed has had no teardown
        if stage == "fit" and not has_whole_model(trainer):
            raise InputError(
                f"--model.model_ema needs the whole model on each rank, but {type(trainer.strategy).__name__} splits it; "
                "use a strategy such as slow_link"
            )

    @override
    def on_fit_start(self, trainer: Trainer, pl_module: Any) -> None:
        """Copy the weights, which are on their device now."""
        state = pl_module.state_dict()
        self._names = list(state)
        start = (self._loaded.get(name, tensor).to(tensor.device) for name, tensor in state.items())
        self._ema = ModelEmaV3(_holder(start), self.decay, use_warmup=self.warmup)
        self._loaded = {}

    @override
    def on_train_start(self, trainer: Trainer, pl_module: Any) -> None:
        self._step = trainer.global_step
        if self.warmup:
            return
        untrained = self.decay**trainer.estimated_stepping_batches
        if untrained > 0.1:
            rank_zero_warn(
                f"--model.model_ema_decay {self.decay}: the initial weights will make up {untrained:.0%} of the final "
                "model; lower it, or pass --model.model_ema_warmup true"
            )

    @override
    def on_train_batch_end(self, trainer: Trainer, pl_module: Any, *_: Any) -> None:
        if trainer.global_step == self._step:  # gradients are being accumulated
            return
        self._step = trainer.global_step
        state = pl_module.state_dict()
        if list(state) != self._names:
            raise InputError(
                "--model.model_ema cannot be combined with a callback that replaces weights, such as pruning"
            )
        self._ema.update(_holder(state.values()), self._step)

    @override
    def on_validation_start(self, trainer: Trainer, pl_module: Any) -> None:
        """Let all ranks score one average, which the checkpoint of this validation then holds. Collective."""
        strategy = trainer.strategy
        may_differ = isinstance(strategy, ReplicaStrategy) and not keeps_replicas_equal(
            strategy.plan.between_replicas()
        )
        if may_differ and self._ema is not None and not trainer.sanity_checking:
            self._unite(trainer)

    @override
    def on_train_end(self, trainer: Trainer, pl_module: Any) -> None:
        """Load the mean of all ranks' averages, before the last checkpoint is written. Collective."""
        self._unite(trainer)
        pl_module.load_state_dict(self.average)

    def _unite(self, trainer: Trainer) -> None:
        """Give each rank the mean of all averages. They are linear in the weights, so this changes no later mean."""
        if trainer.world_size > 1:
            tensors = [tensor for tensor in self.average.values() if tensor.is_floating_point()]
            mean = trainer.strategy.reduce(torch.cat([tensor.flatten() for tensor in tensors]))
            for tensor, part in zip(tensors, mean.split([tensor.numel() for tensor in tensors]), strict=True):
                tensor.copy_(part.view(tensor.shape))

    @override
    def teardown(self, trainer: Trainer, pl_module: Any, stage: str) -> None:
        self._ema = None

    @override
    def on_load_checkpoint(self, trainer: Trainer, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        if trainer.state.fn == "fit" and _TRAINED in checkpoint:
            self._loaded = checkpoint["state_dict"]
            pl_module.load_state_dict(checkpoint[_TRAINED])

    def add_to(self, checkpoint: dict[str, Any]) -> None:
        """Put the average into a checkpoint. The module calls this, since ``save_weights_only`` skips callbacks."""
        if self._ema is not None:
            checkpoint[_TRAINED] = checkpoint["state_dict"]
            checkpoint["state_dict"] = {name: tensor.clone() for name, tensor in self.average.items()}


def _holder(tensors: Iterable[Tensor]) -> nn.Module:
    """Return a module with these tensors. A copy of the network itself would include the hooks of the strategy."""
    # In 16 bits, the small updates of an average would be rounded away.
    wide = (tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor for tensor in tensors)
    return nn.ParameterList(nn.Parameter(tensor, requires_grad=False) for tensor in wide)
