"""Which weights the optimizers of a loop have trained lately.

The Trainer looks at ``requires_grad`` between two batches. A loop of the user's shows itself only in a step, or in a call such as
``run.save``. By then it may have frozen weights for a moment: those of a GAN's other network, or all for an evaluation.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt.strategies.base.optimizers import parameters_of


class _Update(NamedTuple):
    step: int
    optimizer: Optimizer
    weights: list[Tensor]
    were_frozen: bool = False
    """Whether the loop had frozen some of them between the backward pass and the update."""

    @property
    def is_toggled(self) -> bool:
        """Whether ``requires_grad`` may hide these weights now. A loop that takes turns freezes all weights of an optimizer."""
        return self.were_frozen or not any(p.requires_grad for p in parameters_of(self.optimizer))


class Updates:
    """The last update of each optimizer."""

    def __init__(self) -> None:
        self._last: dict[Optimizer, _Update] = {}

    def note(self, optimizer: Optimizer, step: int, planned: Collection[Tensor]) -> None:
        """Note the weights that an optimizer is about to train.

        Args:
            optimizer: Its gradients are complete.
            step: The number of complete steps.
            planned: The weights that the plan has.
        """
        weights = parameters_of(optimizer)
        trained = [p for p in weights if p.requires_grad]
        # zero_grad(set_to_none=False) leaves zeros in a layer that is frozen for good.
        frozen_late = [p for p in weights if not p.requires_grad and p.grad is not None and p.grad.any()]
        if frozen_late:
            # Other ranks may have gradients for other weights, and all must decide alike.
            trained += [*frozen_late, *set(weights).intersection(planned)]
        self._last[optimizer] = _Update(step, optimizer, trained, bool(frozen_late))

    def assume(self, optimizers: list[Optimizer], step: int, planned: Collection[Tensor]) -> None:
        """Expect optimizers that have not stepped yet to train their weights in the plan, and forget all others."""
        self._last = {
            each: _Update(step, each, [*set(parameters_of(each)).intersection(planned)]) for each in optimizers
        }

    def forget(self) -> None:
        """Forget all updates, since a checkpoint replaces them."""
        self._last = {}

    def weights(self, step: int, at_its_start: bool) -> set[Tensor]:
        """Return the weights of the updates in a step and the one before that are frozen at this moment.

        Args:
            step: The number of complete steps.
            at_its_start: Whether the step is beginning. Then ``requires_grad`` is right, unless the loop toggles it.
        """
        recent = [update for update in self._last.values() if update.step >= step - 1]
        counted = [update for update in recent if not at_its_start or update.is_toggled]
        return {weight for update in counted for weight in update.weights if not weight.requires_grad}
