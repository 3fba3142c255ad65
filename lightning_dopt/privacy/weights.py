"""Weights and buffers leave a rank with the model, so only private gradients may change them."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_ROUNDING = 1e-4
"""Relative change of a buffer that a mean of equal copies may cause."""


class Weights:
    """Notices writes to the parameters and buffers of a module by their values, so also through ``.data``.

    Args:
        module: The module.
        is_public: Tells by its name whether the user vouches for a tensor.
    """

    def __init__(self, module: nn.Module, is_public: Callable[[str], bool]) -> None:
        self.module, self.is_public = module, is_public
        self.spoiled = False
        """Whether a parameter may hold something of the samples."""
        self._seal: tuple[list[str], list[int]] | None = None
        self._buffers: dict[str, Tensor] | None = None

    @property
    def sealed(self) -> bool:
        """Whether the parameters must stay as they are."""
        return self._seal is not None

    def seal(self) -> None:
        """Note the parameters, before code runs that has samples.

        Raises:
            ValueError: one has no value yet.
        """
        named = {name: p for name, p in self.module.named_parameters() if not self.is_public(name)}
        lazy = [name for name, p in named.items() if isinstance(p, nn.UninitializedParameter)]
        if lazy:
            raise RefusalError(f"DifferentialPrivacy: the parameter {lazy[0]!r} is lazy; run a forward pass before fit")
        sums = [checksum(p) for p in named.values()]
        self._seal = list(named), torch.stack([s.to(sums[0].device) for s in sums]).tolist() if sums else []

    def unseal(self, where: str) -> None:
        """Check the parameters, if they are sealed, and let them change again.

        Raises:
            ValueError: one has changed.
        """
        before = self._seal
        if before is None:
            return
        self.seal()
        after, self._seal = self._seal, None
        assert after is not None
        if after != before:
            self.spoiled = True
            changed = set(zip(*before, strict=True)) ^ set(zip(*after, strict=True))
            raise _refusal(where, "parameter", min((name for name, _ in changed), default="?"))

    def pin_buffers(self) -> None:
        """Take the present buffers as those of the whole fit, unless that has been done."""
        if self._buffers is None:
            self._buffers = {name: b.detach().clone() for name, b in self._watched_buffers().items()}

    def check_buffers(self, where: str, mend: bool = True) -> None:
        """Check that the buffers have their pinned values.

        Args:
            where: Names the code that has run, for the error.
            mend: Undo changes as small as rounding, so that they can neither add up nor be sent.

        Raises:
            ValueError: one has changed; it has its pinned value again.
        """
        if self._buffers is None:
            return
        changed = []
        for name, buffer in self._watched_buffers().items():
            pinned = self._buffers.get(name)
            if pinned is None or pinned.shape != buffer.shape:
                self.spoiled = True
                raise _refusal(where, "buffer", name)
            pinned = pinned.to(buffer)
            if torch.equal(_bits(buffer), _bits(pinned)):
                continue
            if not _is_rounded(buffer, pinned):
                changed.append(name)
            if mend or changed:
                buffer.data.copy_(pinned)
        if changed:
            raise _refusal(where, "buffer", changed[0])

    def _watched_buffers(self) -> dict[str, Tensor]:
        return {name: b for name, b in self.module.named_buffers() if not self.is_public(name)}


def _bits(tensor: Tensor) -> Tensor:
    tensor = tensor.detach()
    if tensor.layout != torch.strided:
        tensor = tensor.to_dense()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    return tensor.view(_INTEGERS[tensor.element_size()])


def checksum(tensor: Tensor) -> Tensor:
    """The sum of the bits of all elements, on the tensor's device."""
    bits = _bits(tensor)
    return bits.sum(dtype=torch.int64 if bits.dtype == torch.int64 else torch.int32).long()


def _is_rounded(value: Tensor, exact: Tensor) -> bool:
    if not value.is_floating_point() or value.layout != torch.strided:
        return False
    largest = float(exact.nan_to_num(0.0, 0.0, 0.0).abs().max())
    tolerance = max(_ROUNDING, 2 * torch.finfo(value.dtype).eps) * largest
    return torch.allclose(value, exact, rtol=0.0, atol=tolerance, equal_nan=True)


def _refusal(where: str, kind: str, name: str) -> ValueError:
    return RefusalError(
        f"DifferentialPrivacy: {where} changes the {kind} {name!r}, which could keep something of the samples without noise; "
        f"if it depends on no sample, pass public=[{name!r}]"
    )
