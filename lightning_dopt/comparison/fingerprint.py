"""A hash of objects with their code, which tells whether a stored run is out of date."""

from __future__ import annotations

import dis
import hashlib
import logging
import sys
import sysconfig
from collections.abc import Iterator
from functools import cache, cached_property
from pathlib import Path
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor, nn

_PACKAGE = Path(__file__).parents[1]
_BOOKKEEPING = ("__slotnames__", "__doc__", "__firstlineno__", "__dict__", "__weakref__", "__annotations__")
"""Entries of a class that change by themselves, or without an effect."""


class Fingerprint:
    """Hashes values and all that they refer to.

    The user's classes and functions count by their code and by the globals that it reads, also in a notebook. Installed ones
    count by name and version.
    """

    def __init__(self, *values: Any) -> None:
        self.parameters: list[Tensor] = []
        """The trainable parameters that were found."""
        self._hash = hashlib.sha256()
        # The objects are kept, since a new one could get the address of a freed one.
        self._seen: dict[int, tuple[int, Any]] = {}
        waiting: list[Any] = [values]
        while waiting:
            waiting += self._visit(waiting.pop())

    def __str__(self) -> str:
        return self._hash.hexdigest()

    def _visit(self, value: Any) -> list[Any]:
        """Hash a value, and return those within it."""
        if type(value) in (bytes, bytearray):
            self._hash.update(value)
            return [len(value)]
        if value is None or type(value) in (bool, int, float, complex, str):
            self._hash.update(f"{value!a},".encode())
            return []
        if type(value) is not tuple:  # whether equal tuples are one object is a matter of chance
            if id(value) in self._seen:
                return ["again", self._seen[id(value)][0]]
            self._seen[id(value)] = (len(self._seen), value)
        if isinstance(value, nn.Parameter) and value.requires_grad:
            self.parameters.append(value)
        parts = _parts(value)
        return [*parts, len(parts), type(value).__name__]


def _parts(value: Any) -> list[Any]:
    if type(value) in (list, tuple):
        return list(value)
    if type(value) in (dict, MappingProxyType):
        return list(value.items())
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)
    if isinstance(value, Tensor):
        return _of_tensor(value)
    if isinstance(value, torch.Generator):
        return [value.get_state()]
    if isinstance(value, type | FunctionType | ModuleType):
        return _of_definition(value)
    if isinstance(value, CodeType):
        return [value.co_code, value.co_consts, value.co_names]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, cached_property):
        return [value.func]
    if isinstance(value, logging.Logger):
        return []
    if isinstance(value, staticmethod | classmethod) or hasattr(type(value), "cache_info"):
        return [value.__wrapped__]
    return _of_instance(value)


def _of_instance(value: Any) -> list[Any]:
    try:
        reduced = value.__reduce_ex__(4)
    except Exception:  # classes refuse to be pickled with any error, such as locks and open files
        return [type(value), getattr(value, "__dict__", None)]
    if isinstance(reduced, str):
        return [reduced]
    return [*reduced[:3], *(list(items or ()) for items in reduced[3:5])]


def _of_tensor(tensor: Tensor) -> list[Any]:
    if nn.parameter.is_lazy(tensor):
        return []
    facts = [str(tensor.dtype), tuple(tensor.shape), tensor.requires_grad]
    if tensor.is_meta or not tensor.numel():
        return facts
    if tensor.layout != torch.strided:
        sparse = tensor.detach().to_sparse().coalesce()
        return [*facts, sparse.indices(), sparse.values()]
    content = bytearray(tensor.nbytes)
    torch.frombuffer(content, dtype=tensor.dtype).copy_(tensor.detach().flatten())
    return [*facts, content]


def _of_definition(value: type | FunctionType | ModuleType) -> list[Any]:
    if isinstance(value, ModuleType):
        if release := _release(value.__name__):
            return [value.__name__, release]
        return [entry for entry in vars(value).items() if not entry[0].startswith("__")]
    if isinstance(value, type):
        if release := _release(value.__module__):
            return [value.__module__, value.__qualname__, release]
        return [value.__bases__, *(entry for entry in vars(value).items() if entry[0] not in _BOOKKEEPING)]
    # An installed decorator has the user's function in its closure.
    own = [value.__code__, value.__defaults__, value.__kwdefaults__, *_closure(value)]
    if release := _release(value.__globals__.get("__name__", "")):
        return [*own, release]
    return [*own, *_read_by(value.__code__, value.__globals__)]


def _closure(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # the variable has no value yet
            yield None


def _read_by(code: CodeType, names: dict[str, Any]) -> Iterator[Any]:
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            yield names.get(instruction.argval)
        elif instruction.opname == "IMPORT_NAME":
            yield _imported_later(instruction.argval, names.get("__file__"))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _read_by(constant, names)


def _imported_later(name: str, importer: str | None) -> list[bytes]:
    """Return the user's source files that an import within a function may read."""
    folders = [Path.cwd()] if importer is None else [Path.cwd(), Path(importer).parent]
    top = name.partition(".")[0]
    patterns = [f"{top}.py", f"{top}/**/*.py"] if top else ["*.py"]
    return [file.read_bytes() for folder in folders for pattern in patterns for file in sorted(folder.glob(pattern))]


@cache
def _release(module: str) -> str:
    """Return the version of an installed module; empty for the user's own code."""
    package = module.partition(".")[0]
    if package == _PACKAGE.name and not module.startswith(f"{package}.recipes"):
        return _own_sources()
    file = Path(getattr(sys.modules.get(package), "__file__", None) or "")
    if package != "__main__" and {"site-packages", "dist-packages"} & set(file.parts):
        return str(vars(sys.modules[package]).get("__version__") or file.stat().st_mtime_ns)
    if package in sys.stdlib_module_names and (not file.name or file.is_relative_to(sysconfig.get_path("stdlib"))):
        return sys.version
    return ""


@cache
def _own_sources() -> str:
    """Hash this package, which a researcher may edit without a new version."""
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(_PACKAGE.rglob("*.py")))).hexdigest()
