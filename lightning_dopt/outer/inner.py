"""The kind of an inner optimizer, read from its classes and its options."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal

from torch import Tensor
from torch.optim import SGD, Optimizer

Inner = Literal["sgd", "adam", "muon"]
"""Kinds of inner optimizers: steps that follow the size of gradients, that are normalized, or that are orthogonalized."""

# Many libraries have a copy of these, with no common base class and no option or state that tells them from others:
# the first Muon has those of SGD, and the SGD of bitsandbytes has those of Adam.
_MUON_CLASSES = {"muon", "dion"}
_SGD_CLASSES = {"sgd", "sgdp", "sgdw", "lars"}
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")


def inner_kind(optimizers: Sequence[Optimizer]) -> Inner:
    """Return ``"muon"`` if an optimizer orthogonalizes its steps, ``"adam"`` if all normalize them otherwise, else ``"sgd"``.

    An unknown optimizer counts as SGD, which gets no factor that could make it diverge.
    """
    kinds = {kind for optimizer in optimizers for kind in _kinds(optimizer)}
    if "muon" in kinds:
        return "muon"
    if kinds == {"adam"}:
        return "adam"
    return "sgd"


def _kinds(optimizer: Optimizer) -> Iterator[Inner]:
    """Yield the kind of each parameter group."""
    words = {word.lower() for cls in type(optimizer).__mro__ for word in _WORD.findall(cls.__name__)}
    held = wrapped(optimizer)
    if words & _MUON_CLASSES:
        yield "muon"
    elif held:
        for inner in held:
            yield from _kinds(inner)
    else:
        for group in optimizer.param_groups:
            normalizes = "betas" in group or "eps" in group
            if "ns_steps" in group or group.get("use_muon"):
                yield "muon"
            elif normalizes and not words & _SGD_CLASSES:
                yield "adam"
            else:
                yield "sgd"


def has_high_momentum(optimizer: Optimizer) -> bool:
    """Return whether a group has a momentum, or a first beta, with which an outer momentum would resonate.

    That is one above 0.9 in torch's SGD, and above 0.95 elsewhere: at 0.95, normalized steps still gain from an outer momentum.
    """
    if held := wrapped(optimizer):
        return any(map(has_high_momentum, held))
    highest = 0.9 if isinstance(optimizer, SGD) else 0.95
    for group in optimizer.param_groups:
        # A scheduler that cycles the momentum has its base while the learning rate is high.
        momentum = group.get("base_momentum", group.get("betas", group.get("momentum")))
        if isinstance(momentum, list | tuple):
            momentum = momentum[0]
        if isinstance(momentum, float | Tensor) and momentum > highest:
            return True
    return False


def wrapped(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimizers that a wrapper holds, such as ``Combined``, Lookahead or that of accelerate."""
    held: list[object] = []
    for value in vars(optimizer).values():
        if isinstance(value, list | tuple):
            held.extend(value)
        else:
            held.append(value)
    return [value for value in held if isinstance(value, Optimizer) and value is not optimizer]


def innermost(optimizers: Sequence[Optimizer], parameters: Iterable[Tensor]) -> list[Optimizer]:
    """Return the optimizers that step some parameters. A wrapper may have yet to unscale the gradients, or make them private."""
    wanted = set(map(id, parameters))

    def below(optimizer: Optimizer) -> Iterator[Optimizer]:
        held = [
            each for each in wrapped(optimizer) if any(wanted & set(map(id, g["params"])) for g in each.param_groups)
        ]
        if not held:
            yield optimizer
        for each in held:
            yield from below(each)

    return list({id(inner): inner for optimizer in optimizers for inner in below(optimizer)}.values())
