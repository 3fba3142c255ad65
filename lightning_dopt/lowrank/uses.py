"""Guess from a model's code whether it reads the ``weight`` of a layer, besides calling the layer.

A conversion has no batch with which it could try the model, and some reads occur only in validation or on a GPU.
"""

from __future__ import annotations

import dis
import functools
import inspect
import re
from collections.abc import Iterator
from types import CodeType

from torch import nn

from lightning_dopt.lowrank.matrices import Matrix

_BEFORE_TRAINING = re.compile("init|reset|load|tie|resize|prune|fuse|reparam|deploy|setup|configure")
"""Parts of the names of methods that build or rebuild a model."""


def is_read(model: nn.Module, matrix: Matrix) -> bool:
    """Return whether a module around a layer reads its weight.

    A wrong yes gives the layer plain factors. After a wrong no, the read ends in an error that names the layer.
    """
    path = matrix.path
    name = path.rpartition(".")[2]
    while path:
        path = path.rpartition(".")[0]
        kind: type = type(model.get_submodule(path))
        if name in _read_by(kind):
            return True
    return False


@functools.cache
def _read_by(kind: type) -> frozenset[str]:
    found: set[str] = set()
    for base in kind.__mro__:
        for title, member in vars(base).items():
            if inspect.isfunction(member) and not _BEFORE_TRAINING.search(title):
                found.update(_read_in(getattr(inspect.unwrap(member), "__code__", member.__code__)))
    return frozenset(found)


def _read_in(code: CodeType) -> Iterator[str]:
    """Yield each name that stands before ``.weight``."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _read_in(constant)
    if "weight" not in code.co_names:
        return
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for k, step in enumerate(steps):
        if step.opname == "LOAD_ATTR" and step.argval == "weight":
            owner = steps[k - 1].argval
            # Since Python 3.13, one instruction may load two variables.
            if isinstance(owner, tuple):
                owner = owner[-1]
            yield str(owner)
