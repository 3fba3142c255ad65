"""Build the stages of a traced model, and pack the tensors that cross its cuts."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, fx, nn

from lightning_dopt.errors import RefusalError

from .stage import Stage
from .trace import calls, free_of_data, is_metadata, is_size, tensor_of, values

Shape = tuple[int, ...]


class TracedStage(Stage):
    """Consecutive nodes of a traced model.

    If several activations cross a cut, such as both inputs of a skip connection, they are sent as one tensor with a row for each
    sample. Masks, position tables and other values that depend only on sizes are computed by every stage that needs them.
    """

    def __init__(self, names: Sequence[str], model: nn.Module, graph: fx.Graph) -> None:
        super().__init__(names)
        self.graph = fx.GraphModule(model, graph)
        persistent = set(model.state_dict())
        # Persistent as in the model; torch.fx makes all of them persistent.
        for name, _ in list(self.graph.named_buffers()):
            where, _, leaf = name.rpartition(".")
            if name not in persistent:
                self.graph.get_submodule(where)._non_persistent_buffers_set.add(leaf)

    def forward(self, x: Tensor) -> Tensor:
        """Map the tensor that crosses the cut before this stage to the one that crosses the cut after it."""
        return self.graph(x)


def split(model: nn.Module, graph: fx.Graph, starts: Sequence[int], example: Tensor | None) -> list[TracedStage]:
    """Build the stages that begin with the units at these indices."""
    splitter = _Splitter(model, graph, starts, example)
    return [splitter.stage(k) for k in range(len(starts) + 1)]


@dataclass(frozen=True)
class _Crossing:
    """The tensors that cross one cut, and their shapes without the batch if there are several."""

    nodes: list[fx.Node]
    shapes: list[Shape] | None


class _Splitter:
    def __init__(self, model: nn.Module, graph: fx.Graph, starts: Sequence[int], example: Tensor | None) -> None:
        self.model, self.graph, self.example = model, graph, example
        self.nodes = [node for node in graph.nodes if node.op != "output"]
        heads = [calls(graph)[k] for k in starts]
        self.names = [str(head.target) for head in heads]
        self.spans = list(pairwise([0, *map(self.nodes.index, heads), len(self.nodes)]))
        self.stage_of = {node: k for k, (a, b) in enumerate(self.spans) for node in self.nodes[a:b]}
        self.free = free_of_data(graph)
        (self.result,) = next(node for node in graph.nodes if node.op == "output").all_input_nodes
        self._probes: list[dict[fx.Node, Any]] | None = None
        self.crossings = [self._crossing(boundary) for boundary in range(len(self.spans) - 1)]

    def stage(self, k: int) -> TracedStage:
        """Build stage ``k``: unpack the input, copy its nodes and the shared ones that it needs, and pack the output."""
        graph = fx.Graph()
        made: dict[fx.Node, fx.Node] = {}
        x = graph.placeholder("x")
        if k == 0:
            made[next(node for node in self.nodes if node.op == "placeholder")] = x
        else:
            self._unpacked(graph, x, self.crossings[k - 1], made)
        first, last = self.spans[k]
        for node in self.nodes[first:last]:
            if node.op != "placeholder" and (node not in self.free or self._used(node, k)):
                self._copied(graph, node, made, k)
        if k == len(self.spans) - 1:
            graph.output(self._copied(graph, self.result, made, k))
        else:
            crossing = self.crossings[k]
            out = [made[node] for node in crossing.nodes]
            graph.output(out[0] if crossing.shapes is None else graph.call_function(pack, (out, crossing.shapes)))
        graph.lint()
        names = [str(n.target) for n in self.nodes[first:last] if n.op == "call_module"]
        return TracedStage(list(dict.fromkeys(names)), self.model, graph)

    def _used(self, node: fx.Node, k: int) -> bool:
        """Whether a node of stage ``k`` uses this one."""
        return any(self.stage_of.get(user) == k for user in node.users)

    def _copied(self, graph: fx.Graph, node: fx.Node, made: dict[fx.Node, fx.Node], k: int) -> fx.Node:
        """Copy a node into this stage, with the nodes that it depends on."""
        if node in made:
            return made[node]
        if (is_metadata(node) or is_size(node)) and not self._is_here(tensor_of(node), made, k):
            made[node] = self._known(graph, node, made, k)
            return made[node]
        for needed in node.all_input_nodes:
            self._copied(graph, needed, made, k)
        made[node] = graph.node_copy(node, lambda n: made[n])
        return made[node]

    def _is_here(self, node: fx.Node, made: dict[fx.Node, fx.Node], k: int) -> bool:
        """Whether a tensor has crossed the cut, or is computed in this stage."""
        return node in made or node in self.free or self.stage_of[node] == k

    def _unpacked(self, graph: fx.Graph, x: fx.Node, crossing: _Crossing, made: dict[fx.Node, fx.Node]) -> None:
        if crossing.shapes is None:
            made[crossing.nodes[0]] = x
            return
        parts = graph.call_function(unpack, (x, crossing.shapes))
        for number, node in enumerate(crossing.nodes):
            made[node] = graph.call_function(operator.getitem, (parts, number))

    def _crossing(self, boundary: int) -> _Crossing:
        """Find the tensors computed before a cut and used after it."""
        crossing = []
        for node in self.nodes:
            if node in self.free or self.stage_of[node] > boundary:
                continue
            if any(self._reaches(user, boundary) for user in node.users) or node is self.result:
                crossing.append(node)
        if len(crossing) == 1:
            return _Crossing(crossing, None)
        shapes = []
        for node in crossing:
            seen = [probe[node] for probe in self._seen(boundary, f"{len(crossing)} tensors cross")]
            shapes.append(self._row(node, seen, boundary))
        return _Crossing(crossing, shapes)

    def _reaches(self, user: fx.Node, boundary: int) -> bool:
        """Whether a user of a tensor is after the cut. Nodes that only depend on sizes are computed in each stage."""
        return user not in self.free and self.stage_of.get(user, len(self.spans)) > boundary

    def _row(self, node: fx.Node, seen: list[Any], boundary: int) -> Shape:
        where = f"cut(at={self.names[boundary]!r})"
        if not all(isinstance(value, tuple) and value and isinstance(value[-1], torch.dtype) for value in seen):
            raise RefusalError(f"{where}: '{node.name}' crosses the cut, but is not a tensor")
        shapes, dtype = [value[0] for value in seen], seen[0][1]
        assert self.example is not None
        batches = [len(self.example), len(self.example) + 1]
        if not dtype.is_floating_point:
            raise RefusalError(f"{where}: '{node.name}' crosses the cut, but is {dtype}, not floating point")
        if [shape[:1] for shape in shapes] != [(n,) for n in batches] or shapes[0][1:] != shapes[1][1:]:
            raise RefusalError(
                f"{where}: '{node.name}' crosses the cut with shape {shapes[0]}, but needs one row per sample of the batch"
            )
        return tuple(shapes[0][1:])

    def _seen(self, boundary: int, reason: str) -> list[dict[fx.Node, Any]]:
        """Results of all nodes for the example, and for one with an additional sample."""
        if self.example is None:
            raise RefusalError(
                f"cut(example=None): {reason} the cut before {self.names[boundary]!r}; give an example of the input"
            )
        if self._probes is None:
            more = torch.cat([self.example, self.example[:1]])  # shows which sizes follow the batch
            self._probes = [values(self.model, self.graph, x) for x in (self.example, more)]
        return self._probes

    def _known(self, graph: fx.Graph, node: fx.Node, made: dict[fx.Node, fx.Node], k: int) -> fx.Node:
        """Get a size, device or dtype of an earlier stage's tensor from the tensor that crossed the cut."""
        carried = self.crossings[k - 1].nodes[0]
        if node.target is getattr and node.args[1] in ("device", "dtype", "ndim"):
            source = node.args[0]
            if node.args[1] == "device" or source is carried:
                return graph.call_function(getattr, (made[carried], node.args[1]))
            return graph.call_function(constant, (self._seen(k - 1, f"'{node.name}' is needed after")[0][node],))
        dimension = self._dimension(node, carried, k) if is_size(node) else None
        if dimension is None:
            raise RefusalError(
                f"cut(at={self.names[k - 1]!r}): '{node.name}' is needed after the cut, but is not a size of what crosses it"
            )
        return graph.call_method("size", (made[carried], dimension))

    def _dimension(self, node: fx.Node, carried: fx.Node, k: int) -> int | None:
        """The dimension of the first tensor that crosses the cut which always has this size, or ``None``."""
        inputs = [*self._seen(k - 1, f"the size '{node.name}' is needed after")]
        assert self.example is not None
        for d in range(1, self.example.dim()):  # shorter inputs in each dimension, where the model accepts them
            if self.example.shape[d] > 1:
                with suppress(RuntimeError, ValueError, AssertionError):
                    inputs.append(values(self.model, self.graph, self.example.narrow(d, 0, self.example.shape[d] - 1)))
        shapes = [seen[carried] for seen in inputs]
        for d in range(len(shapes[0][0])):
            if all(shape[0][d] == seen[node] for shape, seen in zip(shapes, inputs, strict=True)):
                return d
        return None


def pack(tensors: Sequence[Tensor], shapes: Sequence[Shape]) -> Tensor:
    """Pack tensors of shapes (batch, *shape) into one of shape (batch, elements).

    Raises:
        ValueError: The shape of a tensor differs from the example's.
    """
    for tensor, shape in zip(tensors, shapes, strict=True):
        if tuple(tensor.shape[1:]) != tuple(shape):
            raise RefusalError(
                f"a tensor of shape {tuple(tensor.shape)} crosses a cut made for (batch, *{tuple(shape)})"
            )
    return torch.cat([tensor.reshape(len(tensor), -1) for tensor in tensors], dim=1)


def unpack(packed: Tensor, shapes: Sequence[Shape]) -> list[Tensor]:
    """Undo :func:`pack`."""
    sizes = [torch.Size(shape).numel() for shape in shapes]
    parts = torch.split(packed, sizes, dim=1)
    return [part.reshape(len(packed), *shape) for part, shape in zip(parts, shapes, strict=True)]


def constant(value: object) -> object:
    """Return a value that was known when the model was cut."""
    return value
