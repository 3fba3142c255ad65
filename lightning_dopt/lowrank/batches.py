"""Read the first batches of a loader without moving it: its samplers, generators and streams stay where they are."""

from __future__ import annotations

import io
import pickle
from types import FunctionType, ModuleType
from typing import Any

import numpy
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

from lightning_dopt.lowrank import _private

_ARRAY_BYTES = 1 << 16
"""Larger arrays of floats hold samples, and so do far larger ones of integers. The others may be positions or orders."""
_INDEX_BYTES = 1 << 24
_ALL_BYTES = 1 << 28


def copy_of(loader: Any, shared: tuple[type, ...] = ()) -> Any:
    """Return a copy of a loader that shares the samples, and objects of some types; ``None`` if it has none, as a generator."""
    if isinstance(loader, DataLoader):
        loader = _private.without_workers(loader)
    # A data set with open files cannot be copied. Unless it is a stream, it has no position either.
    for shares_datasets in (False, True):
        file = io.BytesIO()
        pickler = _Pickler(file, shared, shares_datasets)
        try:
            pickler.dump(loader)
            return _Unpickler(file, pickler.objects).load()
        except Exception:  # objects refuse to be pickled with errors of all kinds
            continue
    return None


class _Pickler(pickle.Pickler):
    """Keeps some objects in :attr:`objects`. ``deepcopy`` has no such hook."""

    def __init__(self, file: io.BytesIO, shared: tuple[type, ...], shares_datasets: bool) -> None:
        super().__init__(file)
        self.objects: dict[int, Any] = {}
        self._originals: list[Any] = []  # a temporary object must not pass on its identity
        self._shared = (type, FunctionType, ModuleType, nn.Module, *shared)
        self._shares_datasets = shares_datasets
        self._copied = 0

    def persistent_id(self, value: Any) -> int | None:
        is_array = isinstance(value, Tensor | numpy.ndarray)
        is_indexed = isinstance(value, Dataset) and not isinstance(value, IterableDataset)
        if not (is_array or isinstance(value, self._shared) or (is_indexed and self._shares_datasets)):
            return None
        if id(value) not in self.objects:
            self._originals.append(value)
            self.objects[id(value)] = self._array(value) if is_array else value
        return id(value)

    def _array(self, array: Any) -> Any:
        if getattr(array, "is_sparse", False):
            return array
        is_float = "float" in str(array.dtype)
        if array.nbytes > (_ARRAY_BYTES if is_float else _INDEX_BYTES) or self._copied > _ALL_BYTES:
            return array
        self._copied += array.nbytes
        return array.detach().clone() if isinstance(array, Tensor) else array.copy()


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, objects: dict[int, Any]) -> None:
        super().__init__(io.BytesIO(file.getvalue()))
        self._objects = objects

    def persistent_load(self, key: Any) -> Any:
        return self._objects[key]
