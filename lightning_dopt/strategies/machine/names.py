"""The names by which machines know the tensors of a module."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

from torch import Tensor, nn

from lightning_dopt._utils.names import plain_name
from lightning_dopt._utils.tensors import live_state

T = TypeVar("T")

_RECOMPUTED = "_checkpoint_wrapped_module."
"""The wrapper for activation checkpointing adds this to the names of tensors."""


class TensorNames:
    """Leaves out the wrappers that follow a machine's hardware, such as that of ``torch.compile``.

    Args:
        are_plain: ``False`` keeps all names as they are, for runs that have stored them so.
    """

    def __init__(self, are_plain: bool) -> None:
        self._are_plain = are_plain

    def of(self, entries: Iterable[tuple[str, T]]) -> dict[str, T]:
        """Rename pairs of a tensor's name in its module and a value."""
        if not self._are_plain:
            return dict(entries)
        return {plain_name(name).replace(_RECOMPUTED, ""): value for name, value in entries}

    def parameters(self, module: nn.Module) -> dict[str, nn.Parameter]:
        """Return the parameters of a module."""
        return self.of(module.named_parameters())

    def buffers(self, module: nn.Module) -> dict[str, Tensor]:
        """Return the buffers of a module."""
        return self.of(module.named_buffers())

    def state(self, module: nn.Module) -> dict[str, Any]:
        """Return the state dict of a module, with the tensors themselves."""
        return self.of(live_state(module).items())
