"""The simplest use of the trusted set: train a head on it alone, and ask that head about each label."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from typing_extensions import override

from .._common.data_sharing import gather
from .model import HeadWeighing, Read


class TrustedHead(HeadWeighing):
    """Ranks labeled examples by their loss under a linear head that has seen only the trusted sets of all ranks.

    It has one level, so it trains with ``strategy="ddp"`` or on one device. An example's weight is 0.5 if the head finds its
    label as likely as the other classes on average. A file gets the mean weight of its examples.

    Args:
        read: See :class:`HeadWeighing`, as for the other arguments.
    """

    _visits = 0

    def __init__(
        self,
        read: Read,
        encode: Callable[[Sequence[Any], torch.device], Tensor],
        steps: int = 200,
        batch_size: int = 1024,
        decay: float = 0.001,
    ) -> None:
        super().__init__(read, encode, steps, batch_size, decay=decay)

    @override
    def setup(self, stage: str) -> None:
        super().setup(stage)
        self.logits.requires_grad_(False)
        trusted = self._features[len(self._own) :]
        second_moment = torch.linalg.matrix_norm(trusted, 2) ** 2 / len(trusted)
        self.lower_lr = 1 / (max(gather(self.trainer, float(second_moment))) + self.decay)

    @override
    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        return [torch.optim.SGD([self.head], self.lower_lr, momentum=0.9, nesterov=True, weight_decay=self.decay)]

    @override
    def training_step(self, batch: Any, batch_idx: int) -> None:
        optimizer: Any = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(self.upper_loss(batch["upper"]))
        optimizer.step()

    @override
    @torch.no_grad()
    def on_train_end(self) -> None:
        """Judge this rank's share, and add the shares of the others. Collective."""
        scores = functional.linear(self._features[: len(self._own)], self.head.cpu())
        labels = self._labels[: len(self._own), None]
        own = scores.gather(1, labels)[:, 0]
        others = scores.scatter(1, labels, -math.inf).logsumexp(1) - math.log(len(self.head) - 1)
        sums = self._owners.bincount((own - others).sigmoid(), len(self.logits))
        counts = self._owners.bincount(minlength=len(self.logits))
        sums, counts = self.trainer.strategy.reduce(torch.stack([sums, counts]).to(self.device), reduce_op="sum")
        self.logits.copy_((sums / counts).logit())
