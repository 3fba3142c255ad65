"""``dopt recipes run graphs/tide``: heat diffusion with a learned time before each graph convolution.

With some eigenpairs ``U``, ``lambda`` of a matrix of the graph, a block diffuses its input:

    y = U (exp(-lambda t) - alpha) U' x + beta x

Each channel learns its time ``t``, and each block ``alpha`` and ``beta``. All start at zero. The diffusion lies within one model
and saves no bytes.

Source: Behmanesh, Krahn and Ovsjanikov, "TIDE: Time Derivative Diffusion for Deep Learning on Graphs", arXiv 2212.02483.
:class:`ReferenceTIDE` is the network of the authors' code with its defaults, and the one that the comparison trains. :class:`TIDE`
is a variant of our own. The graph of digits stands in for the paper's citation networks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch_geometric.data import Batch, Data
from torch_geometric.nn import GCNConv
from torch_geometric.nn.conv.gcn_conv import gcn_norm

from lightning_dopt.errors import RefusalError

from ..digits import CLASSES, PIXELS, mlp
from ..experiment import Row, command, fit
from .data import Graphs, digit_graph
from .module import NodeClassifier, ResidualGCN, accuracy, normalized
from .structure import adjacency_spectrum, spectrum


class Diffusion(nn.Module):
    """The time derivative diffusion of one block.

    Args:
        width: Channels.
        time: A fixed time for all channels; ``None`` learns one for each.
        signed: Let times be negative, which amplifies; otherwise they then act as zero.
    """

    def __init__(self, width: int, time: float | None = None, *, signed: bool = False) -> None:
        super().__init__()
        self.signed = signed
        self.time = nn.Parameter(torch.full((width,), float(time or 0)), requires_grad=time is None)
        self.alpha, self.beta = nn.Parameter(torch.zeros(())), nn.Parameter(torch.zeros(()))

    def forward(self, x: Tensor, values: Tensor, vectors: Tensor) -> Tensor:
        """Diffuse the embeddings of one graph with these eigenpairs."""
        # Unlike a plain clamp this keeps the gradient, so that a negative time can recover.
        time = self.time if self.signed else self.time - self.time.detach().clamp(max=0)
        return vectors @ (((-values[:, None] * time).exp() - self.alpha) * (vectors.T @ x)) + self.beta * x


class ReferenceTIDE(nn.Module):
    """The authors' network: blocks ``x <- x + relu(convolution(dropout(y)))`` between two linear layers.

    The eigenpairs are those of largest magnitude of ``S = D^-1/2 A D^-1/2``. The convolution takes ``S`` as weights of the edges,
    adds self-loops and normalizes again. Times may become negative. It takes one undirected graph, and ignores weights of edges.

    Args:
        features: Number of features of a node.
        classes: Number of classes of a node.
        blocks: Their number.
        width: Width of the embeddings.
        eigenvectors: Number of eigenvectors of the graph; 0 leaves the diffusion out, ``y = x``.
        time: A fixed time of diffusion; ``None`` learns it.
    """

    def __init__(
        self,
        features: int,
        classes: int,
        blocks: int = 1,
        width: int = 64,
        eigenvectors: int = 64,
        time: float | None = None,
    ) -> None:
        super().__init__()
        self.eigenvectors = eigenvectors
        self.encoder, self.decoder = nn.Linear(features, width), nn.Linear(width, classes)
        self.convolutions = nn.ModuleList(GCNConv(width, width, normalize=False) for _ in range(blocks))
        self.diffusions = nn.ModuleList(
            Diffusion(width, time, signed=True) for _ in range(blocks if eigenvectors else 0)
        )
        self.dropout = nn.Dropout(0.5)

    def forward(self, graph: Data) -> Tensor:
        """Return the logits of all nodes.

        Raises:
            ValueError: a batch of several graphs, which would share their eigenvectors.
        """
        if isinstance(graph, Batch) and graph.num_graphs > 1:
            raise RefusalError(f"ReferenceTIDE: takes one graph, got {graph.num_graphs}; use batch_size=1, or TIDE")
        nodes, dtype = graph.num_nodes, graph.x.dtype
        once = gcn_norm(graph.edge_index, None, nodes, add_self_loops=False, dtype=dtype)
        edges, weights = gcn_norm(*once, nodes, dtype=dtype)
        x = self.encoder(graph.x)
        for block, convolution in enumerate(self.convolutions):
            y = x
            if self.eigenvectors:
                pairs = adjacency_spectrum(graph.edge_index, nodes, self.eigenvectors)
                y = self.diffusions[block](x, *(part.to(x) for part in pairs))
            x = x + convolution(self.dropout(y), edges, weights).relu()
        return self.decoder(x)


class TIDE(nn.Module):
    """Our variant: blocks ``x <- x + mlp(x, convolution(y))`` between two linear layers, for batches of graphs.

    Unlike :class:`ReferenceTIDE` it diffuses with the lowest eigenpairs of the Laplacian ``D - A`` and times of at least zero. It
    has an MLP, no dropout and no ReLU behind the convolution. The diffusion ignores weights of edges.

    Args:
        features: Number of features of a node.
        classes: Number of classes of a node.
        blocks: Their number.
        width: Width of the embeddings.
        eigenvectors: Number of eigenvectors of each graph. With fewer than it has nodes, the diffusion also removes all higher
            frequencies.
        time: A fixed time of diffusion; ``None`` learns it.
    """

    def __init__(
        self,
        features: int,
        classes: int,
        blocks: int = 1,
        width: int = 32,
        eigenvectors: int = 128,
        time: float | None = None,
    ) -> None:
        super().__init__()
        self.eigenvectors = eigenvectors
        self.encoder, self.decoder = nn.Linear(features, width), nn.Linear(width, classes)
        self.diffusions = nn.ModuleList(Diffusion(width, time) for _ in range(blocks))
        self.convolutions = nn.ModuleList(GCNConv(width, width, normalize=False) for _ in range(blocks))
        self.mlps = nn.ModuleList(mlp(2 * width, width, width) for _ in range(blocks))

    def forward(self, graph: Data) -> Tensor:
        """Return the logits of all nodes. Each graph of a batch diffuses with its own spectrum."""
        graphs = graph.to_data_list() if isinstance(graph, Batch) else [graph]
        spectra = [
            [part.to(graph.x) for part in spectrum(g.edge_index, g.num_nodes, self.eigenvectors)] for g in graphs
        ]
        edges, weights = normalized(graph)
        x = self.encoder(graph.x)
        for diffusion, convolution, mix in zip(self.diffusions, self.convolutions, self.mlps, strict=True):
            parts = x.split([g.num_nodes for g in graphs])
            diffused = torch.cat([diffusion(part, *pairs) for part, pairs in zip(parts, spectra, strict=True)])
            x = x + mix(torch.cat([x, convolution(diffused, edges, weights)], 1))
        return self.decoder(x)


def compare(
    seed: int,
    times: tuple[float, ...] = (0,),
    steps: int = 100,
    lr: float = 0.01,
    factors: tuple[float, ...] = (0.3, 1, 3, 10),
) -> list[Row]:
    """Classify the graph of digits from 100 labels.

    Args:
        seed: Seed of the weights and the labeled nodes.
        times: The fixed times of diffusion.
        steps: Steps of training.
        lr: Adam's learning rate.
        factors: Each network trains with these multiples of ``lr``.
    """
    graph, reference = digit_graph(seed=seed), partial(ReferenceTIDE, PIXELS, CLASSES)
    networks: dict[str, Callable[[], nn.Module]] = {
        "graph convolution, depth 4": partial(ResidualGCN, PIXELS, CLASSES, 4),
        "TIDE without diffusion": partial(reference, eigenvectors=0),
        **{f"TIDE, time fixed at {time:g}": partial(reference, time=time) for time in times},
        "TIDE, learned time": reference,
    }

    def trained(make: Callable[[], nn.Module], rate: float) -> float:
        torch.manual_seed(seed)
        net = make()
        fit(NodeClassifier(net, rate), Graphs(graph), steps)
        return accuracy(net, graph)

    return [
        {"network": name, **{f"% right, lr {lr * factor:g}": trained(make, lr * factor) for factor in factors}}
        for name, make in networks.items()
    ]


if __name__ == "__main__":
    command(compare)
