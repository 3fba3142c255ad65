"""Nested data with tensors as safetensors and JSON. Reading runs no code."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import IO, Any

import torch
from torch import Tensor

from lightning_dopt_command.store.client import DamagedError
from lightning_dopt_command.store.stores import EXTRA

_TREE = "tree"
_TYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
"""Data types of anchors and the states of outer optimizers, by their names in safetensors."""


def _safetensors() -> Any:
    try:
        import safetensors.torch
    except ImportError as error:
        raise ImportError(f"this run needs safetensors: {EXTRA}") from error
    return safetensors


def pack(tree: Any) -> bytes:
    """Encode dictionaries, lists and tuples of tensors, bytes, strings and numbers.

    Raises:
        TypeError: the data hold a value of another type.
    """
    tensors: dict[str, Tensor] = {}
    text = json.dumps(_flattened(tree, tensors, set()))
    return bytes(_safetensors().torch.save(tensors, metadata={_TREE: text}))


def unpack(data: bytes) -> Any:
    """Invert :func:`pack`.

    Raises:
        DamagedError: the bytes were not written by :func:`pack`.
    """
    library = _safetensors()
    try:
        tensors = library.torch.load(data)
        header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        return _rebuilt(json.loads(header["__metadata__"][_TREE]), tensors)
    except (library.SafetensorError, ValueError, KeyError, TypeError, RuntimeError) as error:
        raise DamagedError(f"not a valid safetensors file: {error}") from error


def stream(tree: Any) -> Iterator[bytes | memoryview]:
    """:func:`pack` in chunks that are the memory of the tensors; the library would hold two copies of them all."""
    tensors: dict[str, Tensor] = {}
    header: dict[str, Any] = {"__metadata__": {_TREE: json.dumps(_flattened(tree, tensors, set()))}}
    names = {dtype: name for name, dtype in _TYPES.items()}
    offset = 0
    # With the widest types first, all tensors are aligned.
    ordered = sorted(tensors, key=lambda name: -tensors[name].itemsize)
    for name in ordered:
        tensor = tensors[name]
        place = [offset, offset + tensor.nbytes]
        offset += tensor.nbytes
        header[name] = {"dtype": names[tensor.dtype], "shape": list(tensor.shape), "data_offsets": place}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    yield len(text).to_bytes(8, "little") + text
    for name in ordered:
        yield _memory(tensors[name])


def can_be_sent(value: Any) -> bool:
    """Return whether a value consists of plain data, and of dense tensors of the usual types."""
    try:
        next(stream(value))
    except (TypeError, KeyError, RuntimeError):
        return False
    return True


def chunks(tensors: Mapping[str, Tensor]) -> Iterable[bytes | memoryview]:
    """:func:`stream` for tensors of any type."""
    if all(tensor.dtype in _TYPES.values() for tensor in tensors.values()):
        return stream(tensors)
    return [pack(tensors)]


def outline(file: IO[bytes]) -> Any:
    """:func:`read` with empty tensors, from the header of the file alone."""
    file.seek(0)
    header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
    return _rebuilt(json.loads(header["__metadata__"][_TREE]), dict.fromkeys(header, torch.empty(0, device="cpu")))


def read(file: IO[bytes]) -> Any:
    """:func:`unpack` from a file straight into the tensors.

    Raises:
        DamagedError: the file was not written by :func:`pack`.
    """
    try:
        file.seek(0)
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(length))
        tensors = {}
        text = header.pop("__metadata__")[_TREE]
        for name, about in header.items():
            tensors[name] = torch.empty(about["shape"], dtype=_TYPES[about["dtype"]], device="cpu")
            file.seek(8 + length + about["data_offsets"][0])
            memory = _memory(tensors[name])
            for start in range(0, len(memory), 2**23):
                part = memory[start : start + 2**23]
                part[:] = file.read(len(part))
        return _rebuilt(json.loads(text), tensors)
    except (ValueError, KeyError, TypeError, OverflowError) as error:
        raise DamagedError(f"not a valid safetensors file: {error}") from error


def _memory(tensor: Tensor) -> memoryview:
    return tensor.view(-1).view(torch.uint8).numpy().data


def _flattened(tree: Any, tensors: dict[str, Tensor], seen: set[int]) -> Any:
    """Return the tree as JSON data, and move its tensors to ``tensors``. ``seen`` has the addresses of their storages."""
    if isinstance(tree, bytes):
        return {"bytes": _flattened(torch.tensor(bytearray(tree), dtype=torch.uint8, device="cpu"), tensors, seen)}
    if isinstance(tree, Tensor):
        name = str(len(tensors))
        tensor = tree.detach().cpu().contiguous()
        memory = tensor.untyped_storage().data_ptr()
        # safetensors refuses tensors that share memory.
        if memory in seen:
            tensor = tensor.clone()
        tensors[name] = tensor
        seen.add(memory)
        return {"tensor": name}
    if isinstance(tree, Mapping):
        return {"dict": [_flattened([name, value], tensors, seen) for name, value in tree.items()]}
    if isinstance(tree, list):
        return [_flattened(value, tensors, seen) for value in tree]
    if isinstance(tree, tuple):
        return {"tuple": _flattened(list(tree), tensors, seen)}
    if tree is None or isinstance(tree, bool | int | float | str):
        return tree
    raise TypeError(f"a {type(tree).__name__} cannot be stored: only tensors and plain data can")


def _rebuilt(tree: Any, tensors: Mapping[str, Tensor]) -> Any:
    if isinstance(tree, list):
        return [_rebuilt(value, tensors) for value in tree]
    if not isinstance(tree, dict):
        return tree
    ((kind, value),) = tree.items()
    if kind == "tensor":
        return tensors[value]
    inner = _rebuilt(value, tensors)
    if kind == "bytes":
        return torch.as_tensor(inner).numpy().tobytes()
    if kind == "dict":
        return dict(inner)
    return tuple(inner)
