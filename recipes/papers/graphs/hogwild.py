"""``dopt recipes run graphs/hogwild``: an energy GNN and a layered one, with nodes that update without waiting.

Both train synchronously on chains. At inference a virtual clock wakes each node at its own ticks, and the node reads messages
that are up to ``delay`` ticks old. A node of the layered network applies its next layer to whatever it reads. A node of the
energy GNN takes a gradient step, and sends its embedding and the slopes of its own energy to its neighbors.

Source: Solodova, Richardson, Oktay and Adams, "Graph Neural Networks Gone Hogwild", arXiv 2407.00494; see ``energy.py``.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch_geometric.data import Batch, Data

from lightning_dopt.errors import RefusalError

from ..experiment import Row, command, fit
from .data import Chains
from .energy import Energy, EnergyGNN, derivatives
from .module import NodeClassifier, ResidualGCN, normalized


class Clock:
    """Virtual time of nodes that do not wait for each other. With ``delay=0`` they are synchronous.

    Args:
        graph: Its nodes wake up.
        delay: The largest age of a message, in ticks. If it is positive, nodes also wake at random every one or two ticks.
        seed: Seed of all ages and pauses.

    Raises:
        ValueError: ``delay`` is negative.
    """

    def __init__(self, graph: Data, delay: int, seed: int = 0) -> None:
        if delay < 0:
            raise RefusalError(f"Clock(delay={delay}): must not be negative")
        self.delay, self.now, self.device = delay, 0, graph.x.device
        self.generator = torch.Generator().manual_seed(seed)
        self.awake = torch.ones(graph.num_nodes, dtype=torch.bool, device=self.device)
        self.sent: dict[str, Tensor] = {}

    def _draw(self, most: int, count: int) -> Tensor:
        return torch.randint(most + 1, (count,), generator=self.generator).to(self.device)

    def tick(self) -> Tensor:
        """Advance the time, and return the mask of the nodes that update."""
        self.now += 1
        self.awake = ~self.awake | (self._draw(min(self.delay, 1), len(self.awake)) == 0)
        return self.awake

    def deliver(self, kind: str, messages: Tensor) -> Tensor:
        """Send one message along each edge, and return what the receivers read. Call it once a tick for each kind."""
        slots = self.delay + 1
        if kind not in self.sent:
            self.sent[kind] = messages.repeat(slots, 1, 1)
        self.sent[kind][self.now % slots] = messages
        ages = self._draw(self.delay, len(messages))
        return self.sent[kind][(self.now - ages) % slots, torch.arange(len(messages), device=self.device)]


def descend(energy: Energy, graph: Data, start: Tensor, clock: Clock, rate: float, ticks: int) -> Tensor:
    """Return the embeddings after asynchronous gradient steps, in which a node knows only its own energy and its messages."""
    sources, targets = graph.edge_index
    embeddings, slopes = start, torch.zeros_like(start[sources])
    for _ in range(ticks):
        awake = clock.tick()
        with torch.enable_grad():
            own = embeddings.detach().requires_grad_()
            seen = clock.deliver("embeddings", embeddings[sources]).requires_grad_()
            by_own, by_seen = torch.autograd.grad(energy(own, seen, graph).sum(), (own, seen))
        slopes = torch.where(awake[targets, None], by_seen, slopes)
        gradient = by_own.index_add(0, sources, clock.deliver("slopes", slopes))
        embeddings = embeddings - rate * awake[:, None] * gradient
    return embeddings


@torch.no_grad()
def run_layers(net: ResidualGCN, graph: Data, clock: Clock) -> Tensor:
    """Return the last embeddings of a layered network in which each node applies its next layer whenever it wakes."""
    (sources, targets), weights = normalized(graph)
    hidden, nodes = net.encoder(graph.x), graph.num_nodes
    # Each edge gets a source of its own, which holds what its target has read.
    edges = torch.stack([nodes + torch.arange(len(sources), device=sources.device), targets])
    depth = targets.new_zeros(nodes)
    while depth.min() < len(net.layers):
        awake, latest = clock.tick(), hidden[sources]
        known = torch.cat([hidden, torch.where((sources == targets)[:, None], latest, clock.deliver("hidden", latest))])
        for index, layer in enumerate(net.layers):
            hidden = hidden + (awake & (depth == index))[:, None] * layer(known, edges, weights)[:nodes].relu()
        depth += awake
    return hidden


def curvature(energy: Energy, graph: Data, at: Tensor) -> float:
    """Return the largest eigenvalue of the energy's Hessian, by power iteration."""
    _, hessian = derivatives(energy, graph, at)
    vector = torch.randn_like(at)
    for _ in range(30):
        vector = hessian(vector / vector.norm())
    return vector.norm().item()


def compare(
    seed: int, length: int = 8, steps: int = 60, delays: tuple[int, ...] = (0, 2), ticks: int = 2000
) -> list[Row]:
    """Train both networks, and run each under every delay on 20 chains.

    Args:
        seed: Seed of the weights and the clock.
        length: Nodes of a chain.
        steps: Number of steps of the energy GNN's training. The layered network has cheaper steps, and takes four times as many.
        delays: Largest ages of messages.
        ticks: Number of ticks of the energy GNN without delay. With delay it takes ``1 + delay`` times as many, at a rate that much
            smaller.
    """
    layered, implicit = ResidualGCN(2, 2, length - 1, 16), EnergyGNN(2, 2)
    fit(NodeClassifier(layered, 0.03), Chains(length), 4 * steps)
    fit(NodeClassifier(implicit, 0.03), Chains(length), steps)
    graph = Batch.from_data_list(Chains(length, copies=10).val_graphs)
    rows: list[Row] = []

    def add(name: str, delay: int, clock: Clock, logits: Tensor, exact: Tensor) -> None:
        right = 100 * (logits.argmax(1) == graph.y).float().mean().item()
        error = 100 * ((logits - exact).norm() / exact.norm()).item()
        found = {"ticks": clock.now, "% right": right, "% error of the logits": round(error, 2)}
        rows.append({"network": name, "delay": str(delay), **found})

    with torch.no_grad():
        for delay in delays:
            clock = Clock(graph, delay, seed)
            add("layered", delay, clock, layered.decoder(run_layers(layered, graph, clock)), layered(graph))
        minimum = implicit.embed(graph)
        start = torch.zeros_like(minimum)
        rate = 1 / max(curvature(implicit.energy, graph, at) for at in (start, minimum))
        for delay in delays:
            clock = Clock(graph, delay, seed)
            found = descend(implicit.energy, graph, start, clock, rate / (1 + delay), ticks * (1 + delay))
            add("energy", delay, clock, implicit.decoder(found), implicit.decoder(minimum))
    return rows


if __name__ == "__main__":
    command(compare)
