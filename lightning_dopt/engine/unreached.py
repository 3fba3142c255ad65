"""Finds the parameters that a backward pass will not reach, so that no bucket waits for them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.autograd.function import BackwardCFunction

_OF_TORCH = ("CompiledFunctionBackward", "GeneratedBackwardFor")
"""The functions that torch makes for compiled graphs and for custom operators. They get all their tensors as arguments."""


def unreached(loss: Tensor, parameters: Mapping[str, Tensor]) -> set[str] | None:
    """Return the names of the parameters outside the graph of a loss; ``None`` if the graph may not show all that are used."""
    if loss.grad_fn is None:
        return set()
    reached = set()
    seen = {loss.grad_fn}
    open_nodes: list[Any] = [loss.grad_fn]
    while open_nodes:
        node = open_nodes.pop()
        if _may_hide_parameters(node):
            return None
        if hasattr(node, "variable"):
            reached.add(id(node.variable))
        for source, _ in node.next_functions:
            if source is not None and source not in seen:
                seen.add(source)
                open_nodes.append(source)
    return {name for name, parameter in parameters.items() if id(parameter) not in reached}


def _may_hide_parameters(node: Any) -> bool:
    """A function in Python may run a backward pass of its own, as reentrant checkpoints and reversible layers do."""
    return isinstance(node, BackwardCFunction) and not type(node).__name__.startswith(_OF_TORCH)
