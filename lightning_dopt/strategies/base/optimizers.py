"""The optimizers of a LightningModule and their parameters."""

from __future__ import annotations

from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer

from lightning_dopt.engine.inner import state_tensor
from lightning_dopt.engine.unstepped import UnsteppedWeights
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_warn


class OptimizerIndex:
    """The trainable parameters of a module, by name and by optimizer.

    A tied parameter appears once, under its first name. If a callback has replaced layers after a single optimizer was created,
    the optimizer gets the module's present parameters.

    Args:
        module: The module.
        optimizers: Its optimizers, in order.
        clock: Index of the optimizer that defines the step count.
        unstepped: Knows the parameters that do not count as trainable.

    Raises:
        ValueError: no optimizer with that index, nothing to train, or optimizers that cannot work here.
    """

    def __init__(
        self, module: nn.Module, optimizers: list[Optimizer], clock: int, unstepped: UnsteppedWeights | None = None
    ) -> None:
        self.trainable: dict[str, Tensor] = {n: p for n, p in module.named_parameters() if p.requires_grad}
        self.optimizers = optimizers
        self.clock = clock
        if not self.trainable:
            raise RefusalError("the module has no trainable parameters")
        if optimizers and clock >= len(optimizers):
            raise RefusalError(f"clock={clock}: configure_optimizers returned {len(optimizers)} optimizer(s)")
        if any(isinstance(o, LBFGS) for o in optimizers):
            raise RefusalError(
                "LBFGS evaluates the loss a different number of times on each rank; use another optimizer"
            )
        if unstepped is None:
            self._replace_stale(set())
        elif not self._replace_stale(unstepped.never_stepped()):
            self.trainable = {name: p for name, p in self.trainable.items() if name not in unstepped.left_out}
        # Groups are kept by index, because restoring an optimizer replaces the groups themselves.
        self._places: dict[int, tuple[Optimizer, int]] = {}
        for optimizer in optimizers:
            for index, group in enumerate(optimizer.param_groups):
                self._places |= {id(p): (optimizer, index) for p in group["params"]}
        names = {id(p): name for name, p in self.trainable.items()}
        self.groups: list[list[str]] = []
        """The names of the trainable parameters of each optimizer."""
        for optimizer in optimizers:
            self.groups.append([names[id(p)] for p in parameters_of(optimizer) if id(p) in names])
        self._check_disjoint()

    def _replace_stale(self, never_stepped: set[int]) -> bool:
        """Give an optimizer with replaced layers all trainable parameters, and return whether one needed that."""
        # `self.parameters()` also puts a baseline into the optimizer, which may be replaced freely.
        present = {id(p) for p in self.trainable.values()} | never_stepped
        for optimizer in self.optimizers:
            stale = [p for p in parameters_of(optimizer) if p.requires_grad and id(p) not in present]
            if not stale:
                continue
            if len(self.optimizers) > 1 or len(optimizer.param_groups) > 1 or optimizer.state:
                raise RefusalError(
                    f"{type(optimizer).__name__} holds {len(stale)} parameters that are no longer part of the module: layers were "
                    "replaced after it was made; make the optimizer in configure_optimizers"
                )
            rank_zero_warn(
                f"{type(optimizer).__name__} held {len(stale)} parameters of layers that have been replaced; it now steps all "
                f"{len(self.trainable)} trainable parameters of the module"
            )
            optimizer.param_groups[0]["params"] = list(self.trainable.values())
            return True
        return False

    def _check_disjoint(self) -> None:
        seen: set[str] = set()
        for group in self.groups:
            twice = seen & set(group)
            if twice:
                raise RefusalError(f"parameter {min(twice)!r} belongs to two optimizers; give each parameter to one")
            seen |= set(group)

    @property
    def several(self) -> bool:
        """Whether there is more than one optimizer."""
        return len(self.optimizers) > 1

    def position(self, optimizer: Optimizer) -> int:
        """The index of an optimizer."""
        return self.optimizers.index(optimizer)

    def lr(self, name: str) -> float:
        """The current learning rate of a parameter; 0 if no optimizer has it."""
        place = self._places.get(id(self.trainable[name]))
        if place is None:
            return 0.0
        optimizer, group = place
        return float(optimizer.param_groups[group]["lr"])

    def state(self, name: str, key: str) -> Tensor:
        """A state tensor of the clock optimizer; see :func:`state_tensor`."""
        return state_tensor(self.optimizers[self.clock], self.trainable, name, key)


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
