"""The tensors in a nested state: find, replace and copy them, and save views without the rest of their buffer."""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable
from typing import Any

from torch import Tensor, strided

Path = tuple[Any, ...]
"""Keys and indices from the top of a state to one of its values."""
_PLAIN = frozenset({int, float, bool, str, type(None)})
"""Types of most values in a state, such as those of random generators; they are passed over without a call."""


def replaced(value: Any, change: Callable[[Path, Tensor], Any]) -> Any:
    """Return a state with ``change(path, tensor)`` in place of each tensor. Containers without a change are shared."""
    return _replaced(value, change, (), set())


def _replaced(value: Any, change: Callable[[Path, Tensor], Any], path: Path, above: set[int]) -> Any:
    if isinstance(value, Tensor):
        return change(path, value)
    is_container = isinstance(value, dict) or type(value) in (list, tuple)
    contains_itself = id(value) in above
    if not is_container or contains_itself:
        return value
    above.add(id(value))
    entries = value.items() if isinstance(value, dict) else enumerate(value)
    nested = [(key, old) for key, old in entries if type(old) not in _PLAIN]
    changes = {}
    for key, old in nested:
        new = _replaced(old, change, (*path, key), above)
        if new is not old:
            changes[key] = new
    above.remove(id(value))
    if not changes:
        return value
    return with_entries(value, changes)


def with_entries(container: Any, changes: dict[Any, Any]) -> Any:
    """Return a copy of a dictionary, list or tuple with other values. A state dict keeps its metadata."""
    if not isinstance(container, dict):
        return type(container)(changes.get(k, old) for k, old in enumerate(container))
    changed = copy.copy(container)
    for key, value in changes.items():
        changed[key] = value
    return changed


def found(value: Any) -> list[tuple[Path, Tensor]]:
    """Return the tensors of a state with their paths, in the order of its entries."""
    pairs: list[tuple[Path, Tensor]] = []

    def note(path: Path, tensor: Tensor) -> Tensor:
        pairs.append((path, tensor))
        return tensor

    replaced(value, note)
    return pairs


def place(tensor: Tensor) -> Hashable:
    """Return a key that is equal for views of the same elements in the same shape, such as tied weights."""
    if not _ordinary(tensor) or not tensor.data_ptr():  # an empty tensor has no address
        return id(tensor)
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def elements(tensor: Tensor) -> Tensor | None:
    """Return a flat view of a tensor's elements in the order of their memory.

    Returns:
        ``None`` if the memory has gaps, or if the view would lose something: a subclass, attributes or ``requires_grad``.
    """
    if not _ordinary(tensor) or tensor.requires_grad or vars(tensor):
        return None
    if not tensor.is_contiguous():
        strides = tensor.stride()
        tensor = tensor.permute(sorted(range(len(strides)), key=lambda dim: -strides[dim]))
    if not tensor.is_contiguous():
        return None
    return tensor.view(-1)


def memory(tensor: Tensor) -> int | None:
    """Return the address of a tensor's storage, which all its views share; ``None`` if it has no single one."""
    data = tensor.data
    if not _ordinary(data):
        return None
    return data.untyped_storage().data_ptr()


def _ordinary(tensor: Tensor) -> bool:
    if type(tensor) is not Tensor or tensor.layout != strided:
        return False
    return not (tensor.is_meta or tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg())


def alone(tensor: Tensor) -> Tensor:
    """Return a view of the same memory with a storage that ends where it ends: ``torch.save`` writes whole storages."""
    if not _ordinary(tensor) or tensor.untyped_storage().nbytes() == tensor.nbytes or elements(tensor) is None:
        return tensor
    first = tensor.storage_offset() * tensor.itemsize
    storage = tensor.untyped_storage()[first : first + tensor.nbytes]
    return tensor.new_empty(0).set_(storage, 0, tensor.shape, tensor.stride())


def each_once(value: Any, change: Callable[[Tensor], Any]) -> Any:
    """Replace each tensor of a state. Tied weights stay tied: a tensor with two names is changed once."""
    made: dict[Hashable, Any] = {}

    def once(_: Path, tensor: Tensor) -> Any:
        key = place(tensor)
        if key not in made:
            made[key] = change(tensor)
        return made[key]

    return replaced(value, once)


def separated(value: Any) -> Any:
    """Return a state in which each tensor has a storage of its own, without copying any."""
    made: dict[Hashable, Tensor] = {}

    def once(_: Path, tensor: Tensor) -> Tensor:
        view = alone(tensor)
        if view is tensor:
            return tensor
        # Tied weights get the same view, so that they are written once.
        return made.setdefault(place(tensor), view)

    return replaced(value, once)
