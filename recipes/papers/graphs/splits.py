"""Two ways to compute the gradients of a deep GCNII on several ranks: by layers (GNNPipe), and by nodes.

Both are communication coroutines over a ``World``, so they run on real and on simulated ranks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, pad
from torch_geometric.data import Data
from torch_geometric.nn import GCN2Conv

from lightning_dopt.comm import Comm, World
from lightning_dopt.errors import RefusalError

from .data import counted
from .module import normalized


@dataclass(frozen=True)
class Chunk:
    """Some nodes of a graph, with the edges that lead to them."""

    nodes: Tensor
    sources: Tensor
    """The nodes that these edges read: first those of the chunk, then the others in ascending order."""
    edges: Tensor
    """The edges, as positions in :attr:`sources`."""
    weights: Tensor

    @classmethod
    def cut(cls, graph: Data, owners: Tensor, parts: int) -> list[Chunk]:
        """Return the chunks of a graph, given the chunk of each node."""
        (edges, weights), chunks = normalized(graph), []
        for part in range(parts):
            own = owners == part
            incoming = own[edges[1]]
            read = edges[0, incoming].unique()
            nodes = own.nonzero().flatten()
            sources = torch.cat([nodes, read[~own[read]]])
            positions = torch.empty_like(owners)
            positions[sources] = torch.arange(len(sources), device=owners.device)
            chunks.append(cls(nodes, sources, positions[edges[:, incoming]], weights[incoming]))
        return chunks


class GCNII(nn.Module):
    """Layers of ``GCN2Conv`` between two linear layers. Each also reads the first embedding, which lets deep stacks train."""

    def __init__(self, features: int, classes: int, layers: int = 16, width: int = 16) -> None:
        super().__init__()
        self.encoder, self.decoder = nn.Linear(features, width), nn.Linear(width, classes)
        self.layers = nn.ModuleList(GCN2Conv(width, 0.1, 0.5, k + 1, normalize=False) for k in range(layers))

    def forward(self, graph: Data) -> Tensor:
        """Return the logits of all nodes."""
        edges, weights = normalized(graph)
        hidden = first = self.encoder(graph.x)
        for layer in self.layers:
            hidden = layer(hidden, first, edges, weights).relu()
        return self.decoder(hidden)

    def on_chunk(self, layer: int, seen: Tensor, first: Tensor, chunk: Chunk) -> Tensor:
        """Return one layer's output for a chunk's nodes, from the embeddings of its sources and the first ones of its nodes."""
        padded = pad(first, (0, 0, 0, len(seen) - len(first)))
        return self.layers[layer](seen, padded, chunk.edges, chunk.weights)[: len(first)].relu()

    def loss(self, last: Tensor, graph: Data, chunk: Chunk) -> Tensor:
        """Return a chunk's share of the mean cross entropy of all training nodes."""
        training = counted(graph, "train_mask")
        own = training[chunk.nodes]
        total = cross_entropy(self.decoder(last[own]), graph.y[chunk.nodes][own], reduction="sum")
        return total / training.sum().clamp(min=1)


def exchange_rows(
    world: World, send: Mapping[int, Tensor], receive: Mapping[int, int], like: Tensor, label: str
) -> Comm[dict[int, Tensor]]:
    """Send matrices to ranks, and receive ``{rank: rows}`` with the columns, dtype and device of ``like``."""
    boxes = {rank: like.new_empty(rows, like.shape[1]) for rank, rows in receive.items()}
    raw = {rank: box.view(-1).view(torch.uint8) for rank, box in boxes.items()}
    payloads = {rank: rows.detach().contiguous().view(-1).view(torch.uint8) for rank, rows in send.items()}
    received = yield world.exchange(payloads, {rank: len(box) for rank, box in raw.items()}, label, raw)
    for rank, payload in received.items():
        raw[rank].copy_(payload)
    return boxes


@dataclass
class _Pass:
    """The autograd graphs of one chunk in one stage: one for each layer, from ``seen`` and ``first`` to ``outputs``."""

    entered: Tensor
    """The stage's input and the first embedding, side by side."""
    first: Tensor
    seen: list[Tensor]
    outputs: list[Tensor]


class Stage:
    """One rank's consecutive layers in GNNPipe, for all nodes.

    A chunk passes all layers at once. It reads this step's embeddings of itself and of earlier chunks, and stored ones of later
    chunks. The backward pass takes the chunks in reverse. It keeps every gradient into an embedding of this step, and drops those
    into stored embeddings.

    Raises:
        ValueError: fewer layers than ranks.
    """

    def __init__(self, net: GCNII, world: World) -> None:
        if len(net.layers) < world.size:
            raise RefusalError(f"GCNII(layers={len(net.layers)}): a pipeline needs one for each of {world.size} ranks")
        self.net, self.world = net, world
        self.layers = self._layers_of(world.rank)
        self.is_first, self.is_last = world.rank == 0, world.rank == world.size - 1
        self.stored: Tensor | None = None
        """The inputs of this stage's layers in an earlier step, shape (layers, nodes, width)."""

    def _layers_of(self, rank: int) -> range:
        count, size = len(self.net.layers), self.world.size
        return range(count * rank // size, count * (rank + 1) // size)

    def parameters(self, rank: int) -> dict[str, nn.Parameter]:
        """Return the parameters that a rank trains, by their names in the network."""
        owned = [f"layers.{layer}." for layer in self._layers_of(rank)]
        owned += ["encoder."] * (rank == 0) + ["decoder."] * (rank == self.world.size - 1)
        return {name: p for name, p in self.net.named_parameters() if name.startswith(tuple(owned))}

    def step(self, graph: Data, chunks: Sequence[Chunk], store: bool = True) -> Comm[Tensor | None]:
        """Add the gradients of this stage's parameters, with the chunks in this order. Returns the loss on the last rank.

        The first call fills :attr:`stored` by an exact pass. ``store`` replaces it by this step's embeddings.
        """
        if self.stored is None:
            self.stored = graph.x.new_zeros(len(self.layers), graph.num_nodes, self.net.encoder.out_features)
            whole = Chunk.cut(graph, graph.edge_index.new_zeros(graph.num_nodes), 1)
            yield from self._forward(graph, whole, self.stored, "start")
        inputs = self.stored if store else self.stored.clone()
        passes = yield from self._forward(graph, chunks, inputs, "embeddings")
        return (yield from self._backward(graph, chunks, passes, inputs))

    def _forward(self, graph: Data, chunks: Sequence[Chunk], inputs: Tensor, label: str) -> Comm[list[_Pass]]:
        rank, like = self.world.rank, inputs.new_empty(0, 2 * inputs.shape[2])
        passes: list[_Pass] = []
        received: dict[int, Tensor] = {}
        for turn in range(-rank, len(chunks) + self.world.size - 1 - rank):  # a stage is one turn behind the one before
            send = {}
            if 0 <= turn < len(chunks):
                chunk = chunks[turn]
                entered = self.net.encoder(graph.x[chunk.nodes]).repeat(1, 2) if self.is_first else received[rank - 1]
                hidden, first = entered.detach().chunk(2, 1)
                done = _Pass(entered, first.clone().requires_grad_(), [], [])
                for table, layer in zip(inputs, self.layers, strict=True):
                    table[chunk.nodes] = hidden.detach()
                    done.seen.append(table[chunk.sources].requires_grad_())
                    hidden = self.net.on_chunk(layer, done.seen[-1], done.first, chunk)
                    done.outputs.append(hidden)
                passes.append(done)
                send = {} if self.is_last else {rank + 1: torch.cat([hidden, first], 1)}
            expects = not self.is_first and 0 <= turn + 1 < len(chunks)
            receive = {rank - 1: len(chunks[turn + 1].nodes)} if expects else {}
            received = yield from exchange_rows(self.world, send, receive, like, label)
        return passes

    def _backward(
        self, graph: Data, chunks: Sequence[Chunk], passes: list[_Pass], inputs: Tensor
    ) -> Comm[Tensor | None]:
        rank, like = self.world.rank, inputs.new_empty(0, 2 * inputs.shape[2])
        slopes, total = torch.zeros_like(inputs), inputs.new_zeros(())
        received: dict[int, Tensor] = {}
        for turn in range(len(chunks) + self.world.size - 2 - rank, -rank - 1, -1):
            send = {}
            if 0 <= turn < len(chunks):
                chunk, done = chunks[turn], passes.pop()
                if self.is_last:
                    last = done.outputs[-1].detach().requires_grad_()
                    loss = self.net.loss(last, graph, chunk)
                    loss.backward()
                    total += loss.detach()
                    slope = _gradient(last)
                else:
                    slope, done.first.grad = (half.clone() for half in received[rank + 1].chunk(2, 1))
                for index in reversed(range(len(self.layers))):
                    done.outputs[index].backward(slope)
                    # Rows of later chunks are never read again: that drops the gradients into stored embeddings.
                    slopes[index].index_add_(0, chunk.sources, _gradient(done.seen[index]))
                    slope = slopes[index, chunk.nodes]
                leaving = torch.cat([slope, _gradient(done.first)], 1)
                if self.is_first:
                    done.entered.backward(leaving)
                else:
                    send = {rank - 1: leaving}
            expects = not self.is_last and 0 <= turn - 1 < len(chunks)
            receive = {rank + 1: len(chunks[turn - 1].nodes)} if expects else {}
            received = yield from exchange_rows(self.world, send, receive, like, "gradients")
        return total if self.is_last else None

    def weights(self) -> Tensor:
        """Return a copy of this stage's weights, as one column."""
        return nn.utils.parameters_to_vector(self.parameters(self.world.rank).values()).detach()[:, None]

    def gather(self, own: Tensor) -> Comm[dict[str, Tensor]]:
        """Return the state dict of the whole network, from the :meth:`weights` of all stages."""
        stages = {rank: self.parameters(rank) for rank in range(self.world.size)}
        sizes = {rank: [p.numel() for p in stage.values()] for rank, stage in stages.items()}
        others = {rank: sum(sizes[rank]) for rank in stages if rank != self.world.rank}
        columns = yield from exchange_rows(self.world, dict.fromkeys(others, own), others, own, "weights")
        columns[self.world.rank] = own
        return {
            name: values.view_as(p).clone()
            for rank, stage in stages.items()
            for (name, p), values in zip(stage.items(), columns[rank].split(sizes[rank]), strict=True)
        }


def step_by_nodes(net: GCNII, world: World, graph: Data, chunks: Sequence[Chunk]) -> Comm[Tensor]:
    """Set the exact gradients of all parameters, with one chunk for each rank. Returns this rank's share of the loss.

    Each layer fetches the embeddings of remote neighbors, once for each node, and returns their gradients.
    """
    own = chunks[world.rank]
    others = {rank: chunk for rank, chunk in enumerate(chunks) if rank != world.rank}
    lent = {rank: own.nodes[torch.isin(own.nodes, chunk.sources)] for rank, chunk in others.items()}
    borrowed = {rank: chunk.nodes[torch.isin(chunk.nodes, own.sources)] for rank, chunk in others.items()}

    def swap(table: Tensor, out: dict[int, Tensor], back: dict[int, Tensor], label: str) -> Comm[None]:
        send = {rank: table[nodes] for rank, nodes in out.items() if len(nodes)}
        receive = {rank: len(nodes) for rank, nodes in back.items() if len(nodes)}
        for rank, rows in (yield from exchange_rows(world, send, receive, table, label)).items():
            table.index_add_(0, back[rank], rows)

    net.zero_grad()
    encoded = net.encoder(graph.x[own.nodes])
    hidden = first = encoded.detach().requires_grad_()
    table, passes = encoded.new_zeros(graph.num_nodes, encoded.shape[1]), []
    for layer in range(len(net.layers)):
        table.zero_()[own.nodes] = hidden.detach()
        yield from swap(table, lent, borrowed, "embeddings")
        seen = table[own.sources].requires_grad_()
        hidden = net.on_chunk(layer, seen, first, own)
        passes.append((seen, hidden))
    last = hidden.detach().requires_grad_()
    loss = net.loss(last, graph, own)
    loss.backward()
    slope = _gradient(last)
    for seen, output in reversed(passes):
        output.backward(slope)
        table.zero_()[own.sources] = _gradient(seen)
        yield from swap(table, borrowed, lent, "gradients")
        slope = table[own.nodes]
    encoded.backward(slope + _gradient(first))
    gradients = [_gradient(p) for p in net.parameters() if p.requires_grad]
    total = yield world.all_reduce(torch.cat([gradient.flatten() for gradient in gradients]), "gradients")
    for gradient, values in zip(gradients, total.split([g.numel() for g in gradients]), strict=True):
        gradient.copy_(values.view_as(gradient))
    return loss.detach()


def _gradient(leaf: Tensor) -> Tensor:
    assert leaf.grad is not None
    return leaf.grad
