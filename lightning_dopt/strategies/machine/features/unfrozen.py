"""Find the frozen weights that a training loop begins to train."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt.engine.unstepped import UnsteppedWeights
from lightning_dopt.strategies.machine.tensors import SiteTensors, is_plain


class UnfrozenWeights:
    """Watches the parameters without anchors. All ranks of a site must unfreeze the same ones.

    Args:
        tensors: Tensors of the module.
        unstepped: Knows the weights that require a gradient, and are not trained all the same.
    """

    def __init__(self, tensors: SiteTensors, unstepped: UnsteppedWeights) -> None:
        self._unstepped = unstepped
        self._tensors = tensors
        self._frozen = {
            name: p for name, p in tensors.named_parameters().items() if is_plain(p) and name not in tensors.parameters
        }
        self._found: dict[str, Tensor] = {}
        self._hooks = ExitStack()

    def watch(self, optimizers: Iterable[Optimizer]) -> None:
        """Also look before each update: a GAN may unfreeze a network only within its training step."""
        self.close()
        if not self._frozen:
            return
        hook = torch.compiler.disable(self._before_update)  # type: ignore[no-untyped-call]
        for optimizer in optimizers:
            with suppress(AttributeError):  # wrappers that skip the constructor of Optimizer have no hooks
                self._hooks.enter_context(optimizer.register_step_pre_hook(hook))

    def _before_update(self, optimizer: Optimizer, *_: Any) -> None:
        # The gradient decides, since the network may be frozen again by now.
        with_gradient = {id(p): name for name, p in self._frozen.items() if p.grad is not None}
        if with_gradient:
            updated = [id(p) for group in optimizer.param_groups for p in group["params"]]
            self._copy([with_gradient[identity] for identity in updated if identity in with_gradient])

    def look(self) -> None:
        """Copy the weights that have been unfrozen. Before their first step, they are equal on all machines. Collective."""
        left_out = self._unstepped.left_out
        self._copy([name for name, p in self._frozen.items() if p.requires_grad and name not in left_out])

    def _copy(self, names: list[str]) -> None:
        if not names:
            return
        for name in names:
            self._frozen.pop(name, None)
        names = [name for name in names if name not in self._tensors.parameters]
        self._tensors.check_host(names)
        self._found |= {name: values.clone() for name, values in self._tensors.read(names).items()}

    def take(self) -> dict[str, Tensor]:
        """Return the copies since the last call, on rank 0."""
        found, self._found = self._found, {}
        return found

    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()
