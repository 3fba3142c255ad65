"""``dopt recipes run graphs/drew``: delayed rewiring hands a label across a ring.

Layer ``t`` adds messages from all distances ``k <= t + 1``, each with its own weights. Those from far away are delayed:

    x_(t+1) = x_t + relu(sum_k W_(t,k) A_k x_(t - max(k - nu, 0)))

``A_k`` is the normalized adjacency of the pairs at distance exactly ``k``. The delay lies within one model and saves no bytes.

Source: Gutteridge, Dong, Bronstein and Di Giovanni, "DRew: Dynamically Rewired Message Passing with Delay", arXiv 2305.08018.

The weights grow with the square of the depth, and the pairs up to the square of the nodes: use it on small graphs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch_geometric.data import Batch, Data
from torch_geometric.nn.conv.gcn_conv import gcn_norm
from torch_geometric.utils import scatter

from lightning_dopt.errors import RefusalError

from ..experiment import Row, command, fit
from .data import Rings
from .module import NodeClassifier, ResidualGCN, accuracy
from .structure import pairs_by_distance


class DRew(nn.Module):
    """The graph convolution with dynamic rewiring and delay, between two linear layers. It ignores weights of edges.

    Args:
        features: Number of features of a node.
        classes: Number of classes of a node.
        layers: Also the largest distance that a layer reads.
        width: Width of the embeddings.
        nu: The largest distance without delay; ``None`` delays nothing.

    Raises:
        ValueError: ``nu`` is below 1.
    """

    def __init__(self, features: int, classes: int, layers: int = 10, width: int = 32, nu: int | None = 1) -> None:
        super().__init__()
        if nu is not None and nu < 1:
            raise RefusalError(f"DRew(nu={nu}): must be at least 1, or None for no delay")
        self.nu = layers if nu is None else nu
        self.encoder, self.decoder = nn.Linear(features, width), nn.Linear(width, classes)
        self.weights = nn.ParameterList(
            torch.randn(distances, width, width) / (distances * width) ** 0.5 for distances in range(1, layers + 1)
        )

    def embed(self, first: Tensor, edges: Tensor) -> list[Tensor]:
        """Return the embeddings before the first layer and after each."""
        nodes, states = len(first), [first]
        stacked, norms = edges.new_empty(2, 0), first.new_empty(0)
        for t, pairs in enumerate(pairs_by_distance(edges, nodes, len(self.weights))):
            pairs, norm = gcn_norm(pairs.to(edges.device), None, nodes, add_self_loops=False, dtype=first.dtype)
            # Sources at distance t + 1 index the block t of the messages, so one scatter serves all distances.
            stacked = torch.cat([stacked, torch.stack([pairs[0] + t * nodes, pairs[1]])], 1)
            norms = torch.cat([norms, norm])
            delayed = torch.stack([states[t - max(k - self.nu, 0)] for k in range(1, t + 2)])
            messages = (delayed @ self.weights[t]).flatten(0, 1).index_select(0, stacked[0]) * norms[:, None]
            states.append(states[t] + scatter(messages, stacked[1], dim_size=nodes).relu())
        return states

    def forward(self, graph: Data) -> Tensor:
        """Return the logits of all nodes."""
        return self.decoder(self.embed(self.encoder(graph.x), graph.edge_index)[-1])


def compare(
    seed: int, sizes: tuple[int, ...] = (10, 30), steps: int = 60, rates: tuple[float, ...] = (0.01, 0.03)
) -> list[Row]:
    """Train with as many layers as the label has to travel, and count the right answers in percent; chance is 20.

    Args:
        seed: Seed of the weights.
        sizes: Nodes of the rings.
        steps: Steps of training. The graph convolution learns slowly, so a control gives it five times as many.
        rates: Adam's learning rates; the best one counts.
    """
    networks: dict[str, tuple[Callable[..., nn.Module], int]] = {
        "graph convolution": (ResidualGCN, steps),
        "graph convolution, five times the steps": (ResidualGCN, 5 * steps),
        "DRew without delay": (partial(DRew, nu=None), steps),
        "DRew, nu = 1": (partial(DRew, nu=1), steps),
    }

    def trained(name: str, size: int, lr: float) -> float:
        torch.manual_seed(seed)
        make, length = networks[name]
        data, net = Rings(size), make(5, 5, size // 2, 16)
        fit(NodeClassifier(net, lr), data, length)
        return accuracy(net, Batch.from_data_list(data.val_graphs))

    return [
        {"network": name, **{f"ring of {size}": max(trained(name, size, lr) for lr in rates) for size in sizes}}
        for name in networks
    ]


if __name__ == "__main__":
    command(compare)
