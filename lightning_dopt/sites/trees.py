"""Nested data with tensors as safetensors and JSON. Reading runs no code."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.sites.client import DamagedError
from lightning_dopt.sites.stores import EXTRA

_TREE = "tree"


def _safetensors() -> Any:
    try:
        import safetensors.torch
    except ImportError as error:
        raise ImportError(f"sites need safetensors: {EXTRA}") from error
    return safetensors


def pack(tree: Any) -> bytes:
    """Encode dictionaries, lists and tuples of tensors, bytes, strings and numbers.

    Raises:
        TypeError: it holds something else.
    """
    tensors: dict[str, Tensor] = {}
    text = json.dumps(_flattened(tree, tensors, set()))
    return bytes(_safetensors().torch.save(tensors, metadata={_TREE: text}))


def unpack(data: bytes) -> Any:
    """Invert :func:`pack`.

    Raises:
        DamagedError: the bytes are something else.
    """
    library = _safetensors()
    try:
        tensors = library.torch.load(data)
        header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        return _rebuilt(json.loads(header["__metadata__"][_TREE]), tensors)
    except (library.SafetensorError, ValueError, KeyError, TypeError, RuntimeError) as error:
        raise DamagedError(f"no safetensors of a site: {error}") from error


def _flattened(tree: Any, tensors: dict[str, Tensor], seen: set[int]) -> Any:
    if isinstance(tree, bytes):
        return {"bytes": _flattened(torch.tensor(bytearray(tree), dtype=torch.uint8, device="cpu"), tensors, seen)}
    if isinstance(tree, Tensor):
        name, tensor = str(len(tensors)), tree.detach().cpu().contiguous()
        memory = tensor.untyped_storage().data_ptr()
        tensors[name] = tensor.clone() if memory in seen else tensor  # safetensors refuses shared memory
        seen.add(memory)
        return {"tensor": name}
    if isinstance(tree, Mapping):
        return {"dict": [_flattened([name, value], tensors, seen) for name, value in tree.items()]}
    if isinstance(tree, list | tuple):
        entries = [_flattened(value, tensors, seen) for value in tree]
        return entries if isinstance(tree, list) else {"tuple": entries}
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
    return dict(inner) if kind == "dict" else tuple(inner)
