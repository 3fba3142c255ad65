"""Keep the precision of a training step away from messages.

Lightning turns on autocast for ``bf16-mixed``, and changes torch's default dtype for ``bf16-true``, during ``training_step``. With
manual optimization the optimizer's step, and so every sync, runs there.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import torch

_UNCHANGED = nullcontext()


def _autocasts(device: torch.device) -> dict[str, torch.dtype]:
    """The dtype of autocast for the host and for a device, where it is on."""
    kinds = ("cpu",) if device.type in ("cpu", "meta") else ("cpu", device.type)
    return {kind: torch.get_autocast_dtype(kind) for kind in kinds if torch.is_autocast_enabled(kind)}


@contextmanager
def _precision(default: torch.dtype, autocasts: Mapping[str, torch.dtype], enabled: bool) -> Iterator[None]:
    with ExitStack() as stack:
        for kind, dtype in autocasts.items():
            stack.enter_context(torch.autocast(kind, dtype, enabled))
        if default != torch.get_default_dtype():
            stack.callback(torch.set_default_dtype, torch.get_default_dtype())
            torch.set_default_dtype(default)
        yield


def full_precision(device: torch.device) -> AbstractContextManager[None]:
    """Within the block autocast is off for the host and for ``device``, and the default dtype is at least float32.

    The default dtype belongs to the whole process, so a thread that runs during training must not call this.
    """
    default, autocasts = torch.get_default_dtype(), _autocasts(device)
    if default.itemsize >= 4 and not autocasts:
        return _UNCHANGED
    return _precision(torch.promote_types(default, torch.float32), autocasts, enabled=False)


class StepPrecision:
    """Autocast and default dtype as they are now, for code of the user that is called within :func:`full_precision`.

    Args:
        device: Device of the model.
    """

    def __init__(self, device: torch.device) -> None:
        self._default, self._autocasts = torch.get_default_dtype(), _autocasts(device)

    def restored(self) -> AbstractContextManager[None]:
        """Within the block both are as when this object was created."""
        if self._default == torch.get_default_dtype() and not self._autocasts:
            return _UNCHANGED
        return _precision(self._default, self._autocasts, enabled=True)
