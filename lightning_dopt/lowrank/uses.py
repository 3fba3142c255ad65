"""Guess from a model's code whether it uses the ``weight`` of a layer, besides calling the layer.

A conversion has no batch with which it could try the model, and some uses occur only in validation or on a GPU.
"""

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType
from typing import Literal

from torch import nn

from lightning_dopt.lowrank.matrices import Matrix

Use = tuple[str, Literal["read", "write"]]
"""The name before ``.weight``, and what happens to it."""
_BEFORE_TRAINING = (
    "init",
    "reset",
    "load",
    "tie",
    "resize",
    "prune",
    "fuse",
    "reparam",
    "deploy",
    "setup",
    "configure",
)
"""Parts of the names of methods that build or rebuild a model."""


def is_read(model: nn.Module, matrix: Matrix) -> bool:
    """Return whether a module around a layer reads its weight.

    A wrong yes gives the layer plain factors. After a wrong no, the read ends in an error that names the layer.
    """
    return (matrix.path.rpartition(".")[2], "read") in _around(model, matrix.path)


def is_written(model: nn.Module, matrix: Matrix) -> bool:
    """Return whether a layer or a module around it changes its weight, which a product of factors would forget."""
    kind: type = type(matrix.layer)
    by_itself = ("self", "write") in _uses_by(kind)
    return by_itself or (matrix.path.rpartition(".")[2], "write") in _around(model, matrix.path)


def _around(model: nn.Module, path: str) -> set[Use]:
    found: set[Use] = set()
    while path:
        path = path.rpartition(".")[0]
        kind: type = type(model.get_submodule(path))
        found |= _uses_by(kind)
    return found


@functools.cache
def _uses_by(kind: type) -> frozenset[Use]:
    found: set[Use] = set()
    for base in kind.__mro__:
        for title, member in vars(base).items():
            if inspect.isfunction(member) and not any(part in title for part in _BEFORE_TRAINING):
                found.update(_uses_in(getattr(inspect.unwrap(member), "__code__", member.__code__)))
    return frozenset(found)


def _uses_in(code: CodeType) -> Iterator[Use]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _uses_in(constant)
    if "weight" not in code.co_names:
        return
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for k, step in enumerate(steps):
        if step.opname == "LOAD_ATTR" and step.argval == "weight":
            owner = steps[k - 1].argval
            # Since Python 3.13, one instruction may load two variables.
            if isinstance(owner, tuple):
                owner = owner[-1]
            yield str(owner), "write" if _writes(steps[k + 1 :]) else "read"


def _writes(following: list[dis.Instruction]) -> bool:
    """Return whether the instructions after ``.weight`` are like ``.mul_()``, ``.data.mul_()``, ``.data =`` or ``.data *=``."""
    step = following[0]
    if step.opname == "LOAD_ATTR" and step.argval == "data":
        return _writes(following[1:])
    if step.opname in ("LOAD_ATTR", "LOAD_METHOD"):
        return str(step.argval).endswith("_") and not str(step.argval).startswith(("_", "requires_grad"))
    if step.opname in ("COPY", "DUP_TOP"):
        return bool(following[1].argval == "data")
    return step.opname == "STORE_ATTR" and step.argval == "data"
