"""BilevelModule: a LightningModule with two losses and two sets of parameters."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule


class BilevelModule(LightningModule):
    """Minimizes :meth:`upper_loss` over the upper parameters, at lower parameters that minimize :meth:`lower_loss`.

    Derive from it (with an existing module: ``class Mine(BilevelModule, Existing)``) and define the two losses and
    :meth:`upper_parameters`; all other trainable parameters are lower ones. Train it with ``strategy="dsoba"`` or ``"sparkle"``,
    also on one device. The strategy computes derivatives and the auxiliary variable, updates all variables and communicates.
    Both losses are logged, as ``lower_loss`` and ``upper_loss``.

    A training batch is a mapping with the keys ``"lower"`` and ``"upper"``: let ``train_dataloader`` return two loaders,
    ``{"lower": ..., "upper": ...}``; the shorter one is repeated until the longer one ends. Or override :meth:`level_batches`. A
    loss may be evaluated several times per step: its values are logged once, buffers such as running statistics are updated
    once, and dropout draws the same numbers each time.
    """

    lower_lr: float = 0.1
    """Learning rate of the default optimizer of the lower level."""

    upper_lr: float = 0.1
    """Learning rate of the default optimizer of the upper level."""

    @property
    @override
    def automatic_optimization(self) -> bool:
        """False: the strategy calls the optimizers."""
        return False

    @automatic_optimization.setter
    def automatic_optimization(self, value: bool) -> None:
        if value:
            raise RefusalError(f"{type(self).__name__}(automatic_optimization=True): the strategy calls the optimizers")

    @abstractmethod
    def upper_loss(self, batch: Any) -> Tensor:
        """The loss ``F(x, y)`` that the upper parameters ``x`` minimize, a scalar, on the upper batch of one rank."""

    @abstractmethod
    def lower_loss(self, batch: Any) -> Tensor:
        """The loss ``G(x, y)`` that the lower parameters ``y`` minimize, a scalar, on the lower batch of one rank."""

    @abstractmethod
    def upper_parameters(self) -> Iterable[nn.Parameter]:
        """The upper parameters ``x``."""

    def lower_parameters(self) -> Iterable[nn.Parameter]:
        """The lower parameters ``y``: by default all trainable parameters except the upper ones."""
        upper = {id(p) for p in self.upper_parameters()}
        return [p for p in self.parameters() if p.requires_grad and id(p) not in upper]

    def level_batches(self, batch: Any) -> tuple[Any, Any]:
        """The lower and the upper part of a training batch.

        Raises:
            ValueError: it is not a mapping with ``"lower"`` and ``"upper"``.
        """
        if not isinstance(batch, Mapping) or not {"lower", "upper"} <= set(batch):
            got = f"a mapping with {sorted(map(str, batch))}" if isinstance(batch, Mapping) else type(batch).__name__
            raise RefusalError(
                f"{type(self).__name__}: a batch must have 'lower' and 'upper', got {got}; return both loaders from "
                "train_dataloader, or override level_batches"
            )
        return batch["lower"], batch["upper"]

    @override
    def configure_optimizers(self) -> Any:
        """Two optimizers, the lower one first: plain SGD with :attr:`lower_lr` and :attr:`upper_lr`.

        Override it for others. Schedulers are stepped after every step.
        """
        return [
            torch.optim.SGD(list(self.lower_parameters()), lr=self.lower_lr),
            torch.optim.SGD(list(self.upper_parameters()), lr=self.upper_lr),
        ]

    @override
    def training_step(self, batch: Any, batch_idx: int) -> None:
        """Take a step with all three variables.

        Raises:
            ValueError: the strategy does not support two levels.
        """
        step = getattr(self.trainer.strategy, "bilevel_step", None)
        if step is None:
            raise RefusalError(
                f"{type(self).__name__}: has two levels, which {type(self.trainer.strategy).__name__} cannot train; use "
                "strategy='dsoba' or 'sparkle', on one device, too"
            )
        lower, upper = step(*self.level_batches(batch))
        self.log("lower_loss", lower, prog_bar=True)
        self.log("upper_loss", upper, prog_bar=True)
