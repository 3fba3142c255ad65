"""Detect changes of a module by the user's code: weights loaded before the first step, frozen or replaced layers."""

from __future__ import annotations

from torch import Tensor, nn

from lightning_dopt.engine.equal import digests


class Changes:
    """Detects changes of the module on this rank.

    Args:
        module: The module.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self._trained = _trainable(module)
        self._start = digests(self._everything())

    def _everything(self) -> list[Tensor]:
        return [*self.module.parameters(), *self.module.buffers()]

    @property
    def since_start(self) -> bool:
        """Whether anything in the module has changed since this object was created."""
        return self.trained or digests(self._everything()) != self._start

    @property
    def trained(self) -> bool:
        """Whether other parameters are trainable than when this object was created."""
        return _trainable(self.module) != self._trained


def _trainable(module: nn.Module) -> list[int]:
    """The trainable parameters, by identity. ``named_parameters`` takes ten times as long, and this is asked before every batch."""
    found = [id(p) for p in module._parameters.values() if p is not None and p.requires_grad]
    for child in module._modules.values():
        if child is not None:
            found += _trainable(child)
    return found
