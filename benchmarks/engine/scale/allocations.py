"""Count the bytes of all tensors that are alive, by device. The count does not depend on the allocator or on the load."""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class Allocations(TorchDispatchMode):
    """Within the block, notes every storage that an operation returns until it is freed. Scratch inside kernels is not seen."""

    def __init__(self) -> None:
        super().__init__()
        self.now: Counter[str] = Counter()
        self.peak: Counter[str] = Counter()
        self._sizes: dict[int, tuple[str, int]] = {}
        self._lock = threading.RLock()

    def reset_peak(self) -> None:
        """Begin a new peak with what is alive."""
        self.peak = Counter(self.now)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func.overloadpacket is not torch.ops.aten.set_:  # which lends memory that is counted already
            for value in (result,) if isinstance(result, torch.Tensor) else tree_leaves(result):
                if isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_meta:
                    self._note(value.untyped_storage(), func.is_view)
        return result

    def _note(self, storage: torch.UntypedStorage, view: bool) -> None:
        key, device = id(storage), storage.device.type
        with self._lock:
            if key not in self._sizes:
                if view:
                    return
                weakref.finalize(storage, self._free, key)
            self.now[device] += storage.nbytes() - self._sizes.get(key, (device, 0))[1]
            self._sizes[key] = device, storage.nbytes()
            self.peak[device] = max(self.peak[device], self.now[device])

    def _free(self, key: int) -> None:
        with self._lock:
            device, nbytes = self._sizes.pop(key)
            self.now[device] -= nbytes
