"""Train with the averaged statistics of batch norm, which differ much between machines with different classes."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer, _private
from lightning_dopt.strategies.base import BaseStrategy

_LAYERS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
_MEASURED = 32
"""Steps before the freeze in which the ranks measure their statistics."""


class FreezeBatchNorm(Callback):
    """From a given point on, batch norm uses the statistics of all ranks instead of those of its batch.

    .. code-block:: python

        Trainer(strategy="pooled", callbacks=[FreezeBatchNorm(after=0.5)])

    A machine with its own classes normalizes its batches differently from the final model, also under DDP. After the freeze,
    training sees what evaluation will see. The layers' weights and biases are still trained.

    Args:
        after: A share of the run as a float, or a number of optimizer steps as an integer. 0 suits a pretrained model.

    Raises:
        ValueError: ``after`` is out of range, or is a share of a run without a known length.

    Source: Zhong et al., "Making Batch Normalization Great in Federated Deep Learning", arXiv 2303.06530.
    """

    def __init__(self, after: int | float = 0.5) -> None:
        if isinstance(after, float):
            check_float("FreezeBatchNorm", "after", after, 0.0, 1.0)
        else:
            check_int("FreezeBatchNorm", "after", after, 0)
        self.after = after
        self._frozen: set[nn.Module] = set()
        self._moments: dict[nn.Module, list[Tensor]] = {}
        self._hooks: list[Any] = []

    @override
    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        if _private.updates_only_statistics(trainer):
            # Weight averaging has reset the statistics, and measures them again in this epoch.
            self._thaw(pl_module)
            return
        steps_left = 0 if self._frozen else self._first_step(trainer) - trainer.global_step
        if steps_left > _MEASURED:
            return
        layers = [layer for layer in pl_module.modules() if isinstance(layer, _LAYERS) and layer.track_running_stats]
        layers = [layer for layer in layers if layer.training]
        if steps_left <= 0:
            self._average(trainer)
            self._frozen.update(layer.eval() for layer in layers)
        elif self._hooks:
            return
        elif isinstance(trainer.strategy, BaseStrategy):
            self._hooks = [layer.register_forward_pre_hook(_count_distance) for layer in layers]
        elif trainer.world_size > 1:
            # Our strategies average the buffers, while DDP gives all ranks those of the first.
            self._moments = {layer: [] for layer in layers}
            self._hooks = [layer.register_forward_pre_hook(self._measure) for layer in layers]

    def _first_step(self, trainer: Trainer) -> float:
        if not (isinstance(self.after, float) and self.after):
            return self.after
        steps = trainer.estimated_stepping_batches
        if not 0 < steps < math.inf:
            raise RefusalError(
                f"FreezeBatchNorm(after={self.after}): the run has no known length; give a number of steps"
            )
        return self.after * steps

    def _measure(self, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if layer.training:
            variance, mean = torch.var_mean(_channels(inputs[0]), dim=1)
            self._moments[layer].append(torch.stack([torch.ones_like(mean), mean, variance + mean.square()]))

    def _average(self, trainer: Trainer) -> None:
        """Give the layers the statistics of all measured batches. Collective."""
        layer: Any
        for layer, moments in self._moments.items():
            own = sum(moments, layer.running_mean.new_zeros(3, layer.num_features, dtype=torch.float32))
            count, first, second = trainer.strategy.reduce(own, reduce_op="sum")
            if count.all():
                layer.running_mean.copy_(first / count)
                layer.running_var.copy_((second / count - (first / count).square()).clamp(min=0.0))
        self._stop_measuring()

    def _stop_measuring(self) -> None:
        self._moments = {}
        while self._hooks:
            self._hooks.pop().remove()

    @override
    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._thaw(pl_module)

    def _thaw(self, module: LightningModule) -> None:
        self._stop_measuring()
        while self._frozen:
            self._frozen.pop().train(module.training)


def _count_distance(layer: Any, inputs: tuple[Tensor, ...]) -> None:
    """Add a batch's distance from the running mean to the running variance, which frequent averaging would hide."""
    if layer.training:
        share = 1 / (layer.num_batches_tracked + 1) if layer.momentum is None else layer.momentum
        distance = _channels(inputs[0]).mean(1) - layer.running_mean
        # The layer may have run before in this step, and autograd must not see a change.
        layer.running_var.data.add_(share * distance.square())


def _channels(batch: Tensor) -> Tensor:
    return batch.detach().transpose(0, 1).flatten(1).float()
