"""Trace the order of a model's modules as a graph, through no more of the model than must be cut.

``torch.distributed.pipelining`` is not an alternative: it traces down to single operations, so dropout and batch normalization no
longer follow ``train()`` and ``eval()``, the batch size often becomes a constant, and a block that branches on values fails.
"""

from __future__ import annotations

import inspect
import operator
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, fx, nn

from lightning_dopt._utils.patch import kept_modes
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.cross_layer import is_pass_hook

from .stage import Unit

METADATA = ("shape", "device", "dtype", "ndim")
_RANDOM = ("dropout", "rand", "bernoulli", "normal", "multinomial")
_ADVICE = "keep its blocks in an nn.ModuleList, or train it with strategy='sharded'"


class UntraceableError(RefusalError):
    """A model's forward gives no graph with one input."""


class _Tracer(fx.Tracer):
    proxy_buffer_attributes = True

    def __init__(self, opened: set[str]) -> None:
        super().__init__()
        self.opened = opened

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        return module_qualified_name not in self.opened


def trace(model: nn.Module, at: Sequence[str]) -> fx.Graph:
    """Trace a model. The modules ``at``, and all modules that contain none of them, stay whole.

    Top-level containers of the model (``nn.Sequential`` and ``nn.ModuleList``) are traced through, too.

    Raises:
        ValueError: The model cannot be traced, takes several tensors, or has different graphs in training and evaluation.
    """
    opened = _opened(model, at)
    owner = type(model).__name__
    for name in ["", *sorted(opened)]:
        module = model.get_submodule(name)
        if not all(map(is_pass_hook, [*module._forward_hooks.values(), *module._forward_pre_hooks.values()])):
            raise RefusalError(
                f"cut(model={owner}): the hooks of '{name or owner}' would not run, because a cut is inside of it"
            )
    graphs = []
    for training in (False, True):
        with kept_modes(model):
            model.train(training)
            try:
                graphs.append(_Tracer(opened).trace(model, concrete_args=_defaults(model)))
            except Exception as error:
                reason = " ".join(str(error).split())
                raise UntraceableError(
                    f"cut(model={owner}): cannot be traced ({type(error).__name__}: {reason[:200]}); {_ADVICE}"
                ) from error
    if str(graphs[0]) != str(graphs[1]):  # a branch on `training` is fixed by the trace
        raise RefusalError(
            f"cut(model={owner}): a module that contains a cut computes something else in training than in "
            "evaluation; cut before a whole module"
        )
    _without_defaults(graphs[1])
    inputs = [node.name for node in graphs[1].nodes if node.op == "placeholder"]
    if len(inputs) != 1:
        raise UntraceableError(
            f"cut(model={owner}): must take one tensor, not {', '.join(inputs) or 'none'}; {_ADVICE}"
        )
    return graphs[1]


def units_of(model: nn.Module, graph: fx.Graph) -> list[Unit]:
    """The modules that a graph calls, in order."""
    return [(str(node.target), model.get_submodule(str(node.target))) for node in calls(graph)]


def calls(graph: fx.Graph) -> list[fx.Node]:
    """The nodes that call modules for the first time."""
    found: dict[str, fx.Node] = {}
    for node in graph.nodes:
        if node.op == "call_module":
            found.setdefault(str(node.target), node)
    return list(found.values())


def free_of_data(graph: fx.Graph) -> set[fx.Node]:
    """Nodes that depend on the sizes of the input at most, not on its values, so that every stage can compute them itself."""
    free: set[fx.Node] = set()
    for node in graph.nodes:
        if node.op == "get_attr" or is_metadata(node):
            free.add(node)
        elif node.op in ("call_function", "call_method"):
            name = node.target if isinstance(node.target, str) else getattr(node.target, "__name__", "")
            if all(n in free for n in node.all_input_nodes) and not any(word in name for word in _RANDOM):
                free.add(node)
    return free


def is_metadata(node: fx.Node) -> bool:
    """Whether a node reads the size, device or dtype of a tensor."""
    if node.op == "call_function" and node.target is getattr:
        return node.args[1] in METADATA
    return node.op == "call_method" and node.target in ("size", "dim")


def is_size(node: fx.Node) -> bool:
    """Whether a node is one size of a tensor."""
    if node.op == "call_function" and node.target is operator.getitem:
        source = node.args[0]
        return isinstance(source, fx.Node) and is_metadata(source) and isinstance(node.args[1], int)
    return node.op == "call_method" and node.target == "size" and len(node.args) == 2


def tensor_of(node: fx.Node) -> fx.Node:
    """The tensor that a node reads the size, device or dtype of."""
    source = node.args[0]
    assert isinstance(source, fx.Node)
    return source if is_metadata(node) else tensor_of(source)


class Values(fx.Interpreter):
    """Records the shapes and numbers that a graph computes for one input: ``run`` fills ``seen``."""

    def __init__(self, model: nn.Module, graph: fx.Graph) -> None:
        super().__init__(model, graph=graph)
        self.seen: dict[fx.Node, Any] = {}

    def run_node(self, n: fx.Node) -> Any:
        """Run a node, and record shape and dtype of a tensor, or the value itself for everything else."""
        value = super().run_node(n)
        kept = (tuple(value.shape), value.dtype) if isinstance(value, Tensor) else value
        self.seen[n] = kept
        return value


def values(model: nn.Module, graph: fx.Graph, example: Tensor) -> dict[fx.Node, Any]:
    """Result of each node for an example: ``(shape, dtype)`` of a tensor, or the value."""
    interpreter = Values(model, graph)
    with kept_modes(model), torch.no_grad():
        model.train(False)
        interpreter.run(example)
    return interpreter.seen


def _opened(model: nn.Module, at: Sequence[str]) -> set[str]:
    """Modules to trace through: those that contain a cut, and top-level containers."""
    opened: set[str] = set()
    for name in at:
        parts = name.split(".")
        opened |= {".".join(parts[:k]) for k in range(1, len(parts))}
    open_now = [name for name, child in model.named_children() if isinstance(child, (nn.Sequential, nn.ModuleList))]
    while open_now:
        name = open_now.pop()
        opened.add(name)
        children = model.get_submodule(name).named_children()
        open_now += [f"{name}.{k}" for k, child in children if isinstance(child, (nn.Sequential, nn.ModuleList))]
    return opened - set(at)


def _defaults(model: nn.Module) -> dict[str, Any]:
    parameters = inspect.signature(model.forward).parameters.values()
    return {p.name: p.default for p in parameters if p.default is not p.empty}


def _without_defaults(graph: fx.Graph) -> None:
    """Remove arguments that have their defaults, and the assertions about them."""
    gone = {n for n in graph.nodes if n.op == "placeholder" and n.args}
    for node in reversed(list(graph.nodes)):
        checks = node.op == "call_function" and getattr(node.target, "__name__", "") in ("_assert", "_assert_is_none")
        comparison = node.op == "call_function" and node.target is operator.eq and node.args[0] in gone
        if (checks or comparison or node in gone) and not node.users:
            graph.erase_node(node)


class Unchanged:
    """Notices when a traced model would compute something else than its graph, because an attribute of it has changed.

    Args:
        model: The model, as it was traced.
        at: As for :func:`trace`.
    """

    def __init__(self, model: nn.Module, at: Sequence[str]) -> None:
        self.model, self.at = model, at
        self._opened = {name: model.get_submodule(name) for name in ["", *_opened(model, at)]}
        self._graph, self._seen = str(trace(model, at)), self._attributes()

    def _attributes(self) -> dict[str, Any]:
        return {
            f"{path}.{name}".lstrip("."): value
            for path, module in self._opened.items()
            for name, value in vars(module).items()
            if isinstance(value, int | float | str | None) and name != "training" and not name.startswith("_")
        }

    def changed(self) -> list[str]:
        """The names of attributes with other values than at the last :meth:`check`."""
        return [name for name, value in self._attributes().items() if value != self._seen.get(name)]

    def check(self) -> None:
        """Trace the model again.

        Raises:
            ValueError: its graph has changed.
        """
        if str(trace(self.model, self.at)) != self._graph:
            raise RefusalError(
                f"the forward of {type(self.model).__name__} depends on {' or '.join(map(repr, self.changed()))}, which has "
                "changed since it was cut; move that choice into a module that is not cut"
            )
        self._seen = self._attributes()
