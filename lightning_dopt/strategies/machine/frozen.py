"""Hashes of the weights that sites must have alike without a round: frozen parameters, and quantized weights."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.sites.options import OWNER
from lightning_dopt.strategies.machine.tensors import SiteTensors, digests_by_name, local, whole


class FrozenWeights:
    """Digests of the module's frozen weights, on rank 0. They are the same in float32 and bfloat16. Creating it is collective.

    A tensor that had changed when a checkpoint was saved, such as a teacher's, keeps the digest that it began with.

    Args:
        tensors: Tensors of the module, after a checkpoint was loaded.
        saved: From :meth:`state_dict`, if training is resumed.
    """

    def __init__(self, tensors: SiteTensors, saved: Mapping[str, Any]) -> None:
        self._tensors = tensors
        self._moved = set(saved.get("moved", ()))
        present = tensors.present()
        parameters = [name for name in tensors.named_parameters() if name not in tensors.parameters]
        codes = [name for name, buffer in tensors.named.buffers(tensors.module).items() if _has_codes(buffer)]
        self._at_start = digests_by_name(present, [*parameters, *codes])
        self.digests: dict[str, int] = {}
        """The digest of each frozen weight, by name."""
        total = hashlib.sha256()
        for name in self._at_start:
            values = whole(present[name])  # collective, so on all ranks
            if tensors.leads:
                data = _bytes(values)
                self.digests[name] = zlib.crc32(data)
                if name not in codes:
                    total.update(name.encode())
                    total.update(data)
        for name, quantized in _packed(tensors.named.of(tensors.module.state_dict().items())):
            self.digests[name] = zlib.crc32(_bytes(quantized.dequantize()))
        self.names = set(self._at_start)
        self.loaded = dict(self.digests)
        """The digests of the values that the module has now, also of those that had changed before a checkpoint."""
        self.hash: str = total.hexdigest()
        """Hash of all parameters, by which a run without digests knows them."""
        if saved and saved["digests"] is None:
            self._resume_by_hash(saved)
        elif saved:
            self._resume(saved)

    def _resume(self, saved: Mapping[str, Any]) -> None:
        first = saved["digests"]
        for name in self._moved:
            if name in self.digests and name in first:
                self.digests[name] = first[name]
        if first == self.digests:
            self.hash = saved["frozen"]

    def _resume_by_hash(self, saved: Mapping[str, Any]) -> None:
        """Keep the saved hash. A checkpoint without digests does not say which weights had changed, so a difference only warns."""
        if self._tensors.leads and saved["frozen"] != self.hash:
            self.hash = saved["frozen"]
            rank_zero_warn(
                f"{OWNER}: the frozen weights have changed since this machine started. Unless your code updates them, as for a "
                "teacher, stop this machine and load the run's weights"
            )

    def moved(self) -> set[str]:
        """Return the names of the frozen weights that have changed on this rank since the start."""
        checksums = digests_by_name(self._tensors.present(), self._at_start)
        return {name for name, now in checksums.items() if now != self._at_start[name]}

    def state_dict(self) -> dict[str, Any]:
        """Return the digests for a checkpoint of rank 0. Not collective."""
        moved = set()
        if self._tensors.leads:
            moved = self._moved | self.moved()
        return {"frozen": self.hash, "digests": self.digests, "moved": sorted(moved)}


def _has_codes(buffer: Tensor) -> bool:
    """Whether a buffer holds quantized weights. Counters and indices, which have 64 bits, and flags may differ between sites."""
    if buffer.numel() <= 1 or buffer.is_quantized:
        return False
    if buffer.is_floating_point() or buffer.is_complex():
        return buffer.itemsize == 1
    return buffer.itemsize <= 4 and buffer.dtype != torch.bool


def _packed(state: Mapping[str, Any]) -> Iterator[tuple[str, Tensor]]:
    """The weights of torch's quantized modules, which are neither parameters nor buffers."""
    for name, value in state.items():
        tensor = value[0] if isinstance(value, tuple) and value else value
        if isinstance(tensor, Tensor) and tensor.is_quantized:
            yield name, tensor


def hash_of(tensor: Tensor) -> int:
    """Return the digest of a whole tensor."""
    return zlib.crc32(_bytes(tensor))


def _bytes(tensor: Tensor) -> memoryview:
    values = local(tensor)
    if values.is_floating_point():
        values = values.to(torch.bfloat16)
    return values.cpu().contiguous().view(-1).view(torch.uint8).numpy().data
