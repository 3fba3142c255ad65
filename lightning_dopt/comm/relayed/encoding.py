"""Plain data without pickle: a tree in JSON, followed by the bytes of its tensors and arrays.

Decoding calls only the constructors that this file names. ``torch.load(weights_only=True)`` is not enough between strangers,
since it could be made to run code before torch 2.6.
"""

from __future__ import annotations

import json
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from datetime import timedelta
from enum import Enum
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor

_ALIGNMENT = 16
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
_ARRAY_KINDS = "biufcSU"
_SEQUENCES: dict[str, Any] = {"size": torch.Size, "tuple": tuple, "list": list, "set": set, "frozenset": frozenset}
_MAPPINGS: dict[str, Any] = {"counter": Counter, "ordered": OrderedDict}
_CONVERTED = (int, float, str, bytearray, Mapping, Namespace, Enum)
_KEPT = (bool, int, float, str, dict, Counter, OrderedDict, Namespace)
_FACTORIES: dict[str, Any] = {repr(kind): kind for kind in (None, list, set, dict, int, float, str, Counter)}
_TENSOR_INFO = ("torch.distributed._state_dict_utils", "_TensorInfo")
"""The named tuple with which torch announces a tensor of a checkpoint to the shards."""


def to_parts(value: Any, *, exact: bool = False) -> list[Tensor]:
    """Return the bytes of a value in parts, which are views of its tensors where that is possible.

    Args:
        value: Plain data.
        exact: Keep the class of each part, or refuse it. Otherwise a subclass may arrive as a plain dictionary, text or number.

    Raises:
        TypeError: the value is not plain data.
    """
    encoder = _Encoder(exact)
    tree = json.dumps(encoder.encode(value), separators=(",", ":")).encode()
    tree += b" " * (-len(tree) % _ALIGNMENT)
    return [_as_tensor(len(tree).to_bytes(_ALIGNMENT, "little") + tree), *encoder.parts]


def to_tensor(value: Any, *, exact: bool = False) -> Tensor:
    """Return the bytes of a value; see :func:`to_parts`."""
    return torch.cat(to_parts(value, exact=exact))


def from_tensor(data: Tensor) -> Any:
    """Return the value of some bytes. It shares no memory with them.

    Raises:
        TypeError: they are not those of :func:`to_tensor`.
    """
    try:
        end = _ALIGNMENT + int.from_bytes(data[:_ALIGNMENT].numpy().tobytes(), "little")
        tree = json.loads(data.numpy()[_ALIGNMENT:end].tobytes())
        return _Decoder(data[end:]).decode(tree)
    except (ValueError, LookupError, RuntimeError, TypeError, OverflowError) as error:
        raise TypeError("another machine has sent something that is not plain data") from error


def _as_tensor(content: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(bytearray(content), dtype=np.uint8))


class _Encoder:
    """Turns all that JSON lacks into a list of a tag and arguments."""

    def __init__(self, exact: bool) -> None:
        self._exact = exact
        self.parts: list[Tensor] = []
        self._length = 0
        self._tensors: dict[object, tuple[Tensor, list[Any]]] = {}

    def encode(self, value: Any) -> Any:
        # NumPy's float64 is also a float, so it comes first.
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in _ARRAY_KINDS:
            tag = "array" if isinstance(value, np.ndarray) else "scalar"
            return [tag, value.dtype.str, self.encode(value.shape), self.encode(value.tobytes())]
        if self._exact and isinstance(value, _CONVERTED) and type(value) not in _KEPT:
            tag, arguments = _with_class(value)
            return [tag, *map(self.encode, arguments)]
        if value is None or isinstance(value, int | float | str):
            return value
        if isinstance(value, Tensor) and value.layout == torch.strided and not value.is_quantized:
            return self._tensor(value)
        if isinstance(value, bytes | bytearray):
            return ["bytes", *self._append(_as_tensor(bytes(value)))]
        tag, arguments = _taken_apart(value)
        return [tag, *map(self.encode, arguments)]

    def _tensor(self, tensor: Tensor) -> list[Any]:
        """Encode a tensor. Tied weights travel once."""
        key = (tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj())
        if key not in self._tensors:
            dense = tensor.detach().cpu().resolve_conj().contiguous()
            content = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)
            # The tensor is kept, so that no other gets its address.
            self._tensors[key] = tensor, ["tensor", *self._append(content), str(tensor.dtype), *tensor.shape]
        return self._tensors[key][1]

    def _append(self, content: Tensor) -> tuple[int, int]:
        self.parts.append(content)
        self._length += content.numel()
        return self._length - content.numel(), self._length


def _taken_apart(value: Any) -> tuple[str, Any]:
    """Return the tag of a value, and the arguments from which it is made again."""
    if (type(value).__module__, type(value).__name__) == _TENSOR_INFO:
        return "tensor_info", value
    for tag, kind in _SEQUENCES.items():
        if type(value) is kind:
            return tag, value
    if isinstance(value, Mapping):
        tag = next((tag for tag, kind in _MAPPINGS.items() if isinstance(value, kind)), "dict")
        # A state dict has the versions of its modules in an attribute.
        return tag, [list(value), list(value.values()), getattr(value, "__dict__", {}).get("_metadata")]
    for tag, kind in (("path", PurePath), ("dtype", torch.dtype), ("device", torch.device)):
        if isinstance(value, kind):
            return tag, [str(value)]
    if isinstance(value, complex):
        return "complex", [value.real, value.imag]
    if isinstance(value, timedelta):
        return "timedelta", [value.days, value.seconds, value.microseconds]
    if isinstance(value, Namespace):
        return "namespace", [vars(value)]
    raise _not_plain(value)


def _with_class(value: Any) -> tuple[str, Any]:
    """Do the same for a value that would otherwise arrive as its base class."""
    kind = type(value)
    if kind is defaultdict and repr(value.default_factory) in _FACTORIES:
        return "defaultdict", [repr(value.default_factory), dict(value)]
    if kind is bytearray:
        return "bytearray", [bytes(value)]
    if isinstance(value, Enum) and kind.__qualname__.isidentifier() and value.name in kind.__members__:
        return "enum", [kind.__module__, kind.__qualname__, value.name]
    raise _not_plain(value)


def _member(module: str, name: str, member: str) -> Enum:
    """Look up a member of an enum that this process has, without an import or a call."""
    kind = vars(sys.modules[module])[name]
    if not issubclass(kind, Enum):
        raise TypeError(f"{name} is no enum")
    return kind.__members__[member]


def _not_plain(value: Any) -> TypeError:
    return TypeError(
        f"{type(value).__name__} cannot be sent: the machines of `dopt host` and `dopt join` take only plain data from "
        "each other, such as numbers, texts, tensors, and lists and dictionaries of them"
    )


class _Decoder:
    def __init__(self, data: Tensor) -> None:
        self._data = data
        self._tensors: dict[object, Tensor] = {}
        self._makers: dict[str, Callable[..., Any]] = {
            "tensor": self._tensor,
            "bytes": lambda start, end: data[start:end].numpy().tobytes(),
            "array": _array,
            "scalar": lambda *arguments: _array(*arguments)[()],
            "bytearray": lambda content: bytearray(memoryview(content)),
            "defaultdict": lambda factory, items: defaultdict(_FACTORIES[factory], items),
            "enum": _member,
            "path": Path,
            "dtype": _DTYPES.__getitem__,
            "device": torch.device,
            "complex": complex,
            "timedelta": timedelta,
            "namespace": lambda values: Namespace(**values),
            "tensor_info": lambda *fields: getattr(sys.modules[_TENSOR_INFO[0]], _TENSOR_INFO[1])(*fields),
        }

    def decode(self, tree: Any) -> Any:
        if not isinstance(tree, list):
            return tree
        tag, *arguments = map(self.decode, tree)
        if tag in _SEQUENCES:
            return _SEQUENCES[tag](arguments)
        if tag == "dict" or tag in _MAPPINGS:
            return _mapping(_MAPPINGS.get(tag, dict), *arguments)
        return self._makers[tag](*arguments)

    def _tensor(self, start: int, end: int, dtype: str, *shape: int) -> Tensor:
        key = (start, end, dtype, shape)
        if key not in self._tensors:
            content = self._data[start:end].clone()
            self._tensors[key] = content.view(_DTYPES[dtype]).reshape(shape)
        return self._tensors[key]


def _mapping(kind: Any, keys: list[Any], values: list[Any], metadata: Any) -> Any:
    made = kind(dict(zip(keys, values, strict=True)))
    if metadata is not None and kind is OrderedDict:
        vars(made)["_metadata"] = metadata
    return made


def _array(dtype: str, shape: tuple[int, ...], content: bytes) -> Any:
    if np.dtype(dtype).kind not in _ARRAY_KINDS:
        raise ValueError("an array must hold numbers or texts")
    return np.frombuffer(bytearray(content), dtype=dtype).reshape(shape)
