"""The energy GNN: embeddings are the minimum of a learned, strongly convex energy.

    E(h) = sum_i u(m_i, h_i; x_i) + beta |h_i|^2 / 2        m_i = sum_(j -> i) m(h_i, h_j; x_i, x_j)

``m`` and ``u`` are convex in the embeddings, and ``u`` does not decrease in ``m_i``. So the minimum is unique, and nodes reach it
by small gradient steps in any order.

Source: Solodova, Richardson, Oktay and Adams, "Graph Neural Networks Gone Hogwild", arXiv 2407.00494. The edge-wise energy is
reconstructed from descriptions of the paper, without its attention. The sizes and the solver are this recipe's.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn.functional import softplus
from torch_geometric.data import Data
from torch_geometric.utils import scatter

from lightning_dopt.errors import RefusalError

Energy = Callable[[Tensor, Tensor, Data], Tensor]
"""The energy of each node, from its own embedding and, for each edge, the source's embedding as the target knows it."""


class ConvexEnergy(nn.Module):
    """An :data:`Energy` of two partially input-convex networks, one for edges and one for nodes.

    Args:
        features: Number of features of a node.
        width: Width of the embeddings.
        hidden: Units of both networks.
        beta: The least curvature.
        edge_features: Columns of ``edge_attr``; 0 ignores it.

    Raises:
        ValueError: ``beta`` is not positive.
    """

    def __init__(self, features: int, width: int, hidden: int = 8, beta: float = 0.05, edge_features: int = 0) -> None:
        super().__init__()
        if beta <= 0:
            raise RefusalError(f"ConvexEnergy(beta={beta}): must be positive, or the minimum may not exist")
        self.beta, self.edge_features = beta, edge_features
        self.edge_context = nn.Sequential(
            nn.Linear(2 * features + edge_features, hidden), nn.Tanh(), nn.Linear(hidden, hidden)
        )
        self.node_context = nn.Sequential(nn.Linear(features, hidden), nn.Tanh(), nn.Linear(hidden, hidden + width))
        self.difference = nn.Parameter(torch.randn(width, hidden))
        self.source = nn.Parameter(torch.zeros(width, hidden))  # at first an edge only pulls its ends together
        self.own = nn.Parameter(torch.zeros(width, hidden))
        # Softplus keeps these two positive, which convexity needs.
        self.gathered = nn.Parameter(torch.randn(hidden, hidden) - 2)
        self.output = nn.Parameter(torch.full((hidden,), -1.0))

    def forward(self, own: Tensor, seen: Tensor, graph: Data) -> Tensor:
        """Return the energy of each node."""
        sources, targets = graph.edge_index
        known = [graph.x[targets], graph.x[sources]]
        if self.edge_features:
            known.append(graph.edge_attr.view(len(sources), self.edge_features))
        on_edges = (own.index_select(0, targets) - seen) @ self.difference + seen @ self.source
        messages = softplus(on_edges + self.edge_context(torch.cat(known, 1)))
        gathered = scatter(messages, targets, dim_size=len(own))
        shift, slope = self.node_context(graph.x).split([len(self.output), own.shape[1]], 1)
        hidden = softplus(gathered @ softplus(self.gathered) + own @ self.own + shift)
        return hidden @ softplus(self.output) + (own * (slope + self.beta / 2 * own)).sum(1)


def derivatives(energy: Energy, graph: Data, at: Tensor) -> tuple[Tensor, Callable[[Tensor], Tensor]]:
    """Return the gradient of the total energy, differentiable in its parameters, and the product with its Hessian."""
    with torch.enable_grad():
        at = at.detach().requires_grad_()
        total = energy(at, at.index_select(0, graph.edge_index[0]), graph).sum()
        (gradient,) = torch.autograd.grad(total, at, create_graph=True)
    return gradient, lambda vector: torch.autograd.grad(gradient, at, vector, retain_graph=True)[0]


def conjugate_gradients(product: Callable[[Tensor], Tensor], right: Tensor, tolerance: float) -> Tensor:
    """Solve a positive definite system until the residual is ``tolerance`` times the right side, in at most 1,000 steps."""
    solution, residual, direction = torch.zeros_like(right), right, right
    square = residual.square().sum()
    enough = tolerance**2 * square
    for _ in range(1000):
        if not square > enough:
            break
        image = product(direction)
        length = square / (direction * image).sum()
        solution, residual = solution + length * direction, residual - length * image
        before, square = square, residual.square().sum()
        direction = residual + square / before * direction
    return solution


def minimize(energy: Energy, graph: Data, start: Tensor, tolerance: float) -> Tensor:
    """Return the minimum by damped Newton steps. Warns if a slope stays above ``tolerance``."""
    at = start
    gradient, hessian = derivatives(energy, graph, at)
    for _ in range(100):
        if gradient.abs().max() <= tolerance:
            return at
        step, before = conjugate_gradients(hessian, gradient.detach(), 0.1), gradient.detach().norm()
        for halvings in range(
            20
        ):  # near the minimum the gradient's norm still falls where rounding hides the energy's fall
            trial = at - step / 2**halvings
            gradient, hessian = derivatives(energy, graph, trial)
            if gradient.detach().norm() < before:
                break
        else:
            break
        at = trial
    warnings.warn(f"EnergyGNN(tolerance={tolerance}): the minimum was not reached; raise it or beta", stacklevel=2)
    return at


class EnergyGNN(nn.Module):
    """Minimizes a :class:`ConvexEnergy`, and reads each node's class from its embedding. Gradients are implicit.

    Args:
        features: Number of features of a node.
        classes: Number of classes of a node.
        width: Width of the embeddings.
        hidden: Units of the energy's networks.
        beta: The energy's least curvature. Smaller values reach farther, and need more steps.
        edge_features: Columns of ``edge_attr``; 0 ignores it.
        tolerance: The largest slope at the minimum, and the relative error of the implicit gradient's system.
    """

    def __init__(
        self,
        features: int,
        classes: int,
        width: int = 2,
        hidden: int = 8,
        beta: float = 0.05,
        edge_features: int = 0,
        tolerance: float = 1e-3,
    ) -> None:
        super().__init__()
        self.width, self.tolerance = width, tolerance
        self.energy = ConvexEnergy(features, width, hidden, beta, edge_features)
        self.decoder = nn.Linear(width, classes)

    def embed(self, graph: Data) -> Tensor:
        """Return the minimum of the energy."""
        learning = torch.is_grad_enabled()
        # The solver needs autograd also in validation, and full precision.
        with torch.inference_mode(False), torch.autocast(graph.x.device.type, enabled=False):
            graph = graph.clone()
            minimum = minimize(self.energy, graph, graph.x.new_zeros(graph.num_nodes, self.width), self.tolerance)
            if not learning:
                return minimum
            gradient, hessian = derivatives(self.energy, graph, minimum)
        # Implicit function theorem: the minimum moves by -H^-1 times the change of the gradient.
        moved = minimum - (gradient - gradient.detach())
        moved.register_hook(lambda incoming: conjugate_gradients(hessian, incoming, self.tolerance))
        return moved

    def forward(self, graph: Data) -> Tensor:
        """Return the logits of all nodes."""
        return self.decoder(self.embed(graph))
