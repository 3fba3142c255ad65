"""Several optimizers as one."""

from __future__ import annotations

from collections.abc import Callable

from torch.optim import Optimizer

from lightning_dopt.errors import RefusalError
from lightning_dopt.optim.per_tensor import loss_of


class Combined(Optimizer):
    """Several optimizers, each for its own parameters, as one optimizer.

    Lightning's automatic optimization takes only one. With it, Muon can train the matrices of the hidden layers and AdamW the
    rest: ``Combined(torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(others, lr=3e-4))``. Learning rate schedules see the
    parameter groups of all of them. Groups that are added later belong to the last one.

    Args:
        *optimizers: The optimizers, at least one.

    Raises:
        ValueError: no optimizer, or a parameter that belongs to two of them.
    """

    def __init__(self, *optimizers: Optimizer) -> None:
        if not optimizers:
            raise RefusalError("Combined(): needs at least one optimizer")
        self.optimizers = optimizers
        super().__init__([group for o in optimizers for group in o.param_groups], optimizers[-1].defaults)

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step with each optimizer; ``closure`` is called once, before them."""
        loss = loss_of(closure)
        groups = self.param_groups
        for optimizer in self.optimizers[:-1]:
            count = len(optimizer.param_groups)
            self._step(optimizer, groups[:count])
            groups = groups[count:]
        self._step(self.optimizers[-1], groups)
        return loss

    def _step(self, optimizer: Optimizer, groups: list[dict[str, object]]) -> None:
        """Step with the current groups and state, which loading a checkpoint replaces."""
        optimizer.param_groups = groups
        optimizer.state = self.state
        optimizer.step()
