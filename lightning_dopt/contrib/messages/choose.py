"""Who receives from whom: a fixed graph, a learned one, or a handshake for each sample."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt.contrib.messages.agents import Agents
from lightning_dopt.errors import RefusalError


class FixedGraph(nn.Module):
    """The same links for all samples. Each agent also keeps its own message.

    Args:
        adjacency: Shape (agents, agents); not zero at ``[i, j]`` if ``i`` receives from ``j``.

    Raises:
        ValueError: it is not a square matrix.
    """

    adjacency: Tensor

    def __init__(self, adjacency: Tensor | list[list[int]]) -> None:
        super().__init__()
        links = torch.as_tensor(adjacency) != 0
        if links.dim() != 2 or links.shape[0] != links.shape[1]:
            raise RefusalError(f"FixedGraph(adjacency=...): must be a square matrix, got shape {tuple(links.shape)}")
        self.register_buffer("adjacency", links.fill_diagonal_(True))

    def forward(self, features: Tensor, agents: Agents) -> Tensor:
        """Return the graph."""
        return self.adjacency.to(features.dtype)


class Handshake(nn.Module):
    """Chooses senders for each sample by a short request and a score in return (Who2com, When2com).

    Agent ``i`` sends a request ``q_i`` to all. Agent ``j`` answers with the score ``k_j' W q_i``; its key stays local. Training
    weights all messages by the softmax of the scores. Evaluation receives only the chosen ones.

    Args:
        width: Width of the features.
        query: Numbers in a request.
        key: Numbers in a key.
        when: ``True`` (When2com): the agent's own score takes part, and evaluation keeps the weights above ``threshold``,
            without normalizing them again. ``False`` (Who2com): evaluation takes the best other agent, with weight 1.
        threshold: See ``when``.

    Source: Liu et al., "Who2com", ICRA 2020, and "When2com", CVPR 2020. The defaults are those of the authors' code.
    """

    def __init__(self, width: int, query: int = 32, key: int = 1024, when: bool = True, threshold: float = 0.2) -> None:
        super().__init__()
        self.when = check_flag("Handshake", "when", when)
        self.threshold = check_float("Handshake", "threshold", threshold, 0.0, 1.0, open_high=True)
        self.query = nn.Linear(check_int("Handshake", "width", width, 1), check_int("Handshake", "query", query, 1))
        self.key = nn.Linear(width, check_int("Handshake", "key", key, 1))
        self.match = nn.Linear(key, query, bias=False)

    def forward(self, features: Tensor, agents: Agents) -> Tensor:
        """Return the weights, shape (batch, local agents, senders)."""
        if agents.size == 1 and not self.when:
            raise RefusalError("Handshake(when=False): chooses another agent, but there is only one")
        requests = agents.swap(self.query(features)[:, :, None].expand(-1, -1, agents.size, -1), "requests")
        scores = agents.swap((requests * self.match(self.key(features))[:, :, None]).sum(-1), "scores")
        weights = (scores if self.when else scores.masked_fill(agents.own, -math.inf)).softmax(-1)
        if self.training:
            return weights
        if self.when:
            return weights * (weights > self.threshold)
        return torch.zeros_like(weights).scatter(-1, weights.argmax(-1, keepdim=True), 1.0)


class LearnedGraph(nn.Module):
    """Learns from which agents each agent receives and, with a gate, for which samples (CommFormer).

    Training draws ``neighbors`` senders for each agent by the Gumbel top-k trick, with the gradient of the softmax.
    Evaluation takes the largest :attr:`logits`. Weights are 0 or 1, and each agent keeps its own message.

    Args:
        agents: Their number.
        neighbors: Senders for each agent; by default 40 % of the agents, and at least one.
        gate: The width of the features from which an agent decides whether it receives at all; ``None``: it always does.
            Add a price for ``inbox.weights`` to the loss, or the gate has no reason to close.
        temperature: Temperature of the softmax.

    Attributes:
        logits: Shape (receivers, senders). The paper updates them on other batches than the network.
        warm_up: While it is set, training uses all links.

    Raises:
        ValueError: as many neighbors as agents, or more.

    Source: Hu et al., "Communication Learning in Multi-Agent Systems from Graph Modeling Perspective", arXiv 2411.00382. The
    form of its temporal gate is ours: a Bernoulli variable with the gradient of its probability.
    """

    def __init__(
        self, agents: int, neighbors: int | None = None, gate: int | None = None, temperature: float = 1.0
    ) -> None:
        super().__init__()
        check_int("LearnedGraph", "agents", agents, 2)
        neighbors = max(1, int(0.4 * agents)) if neighbors is None else neighbors
        self.neighbors = check_int("LearnedGraph", "neighbors", neighbors, 1)
        if neighbors >= agents:
            raise RefusalError(f"LearnedGraph(neighbors={neighbors}): must be less than agents={agents}")
        self.temperature = check_float("LearnedGraph", "temperature", temperature, 0.0, open_low=True)
        self.logits = nn.Parameter(torch.zeros(agents, agents))
        self.gate = None if gate is None else nn.Linear(check_int("LearnedGraph", "gate", gate, 1), 1)
        self.warm_up = False

    def _top(self, logits: Tensor) -> Tensor:
        order = logits.detach().clone().fill_diagonal_(-math.inf).argsort(dim=-1, descending=True, stable=True)
        return torch.zeros_like(logits).scatter(-1, order[:, : self.neighbors], 1.0)

    def adjacency(self) -> Tensor:
        """Return the graph of evaluation, for :class:`FixedGraph`: true at ``[i, j]`` if ``i`` receives from another ``j``."""
        return self._top(self.logits) != 0

    def forward(self, features: Tensor, agents: Agents) -> Tensor:
        """Return the graph; with a gate, the weights for each sample."""
        if agents.size != len(self.logits):
            raise RefusalError(f"LearnedGraph(agents={len(self.logits)}): called with {agents.size} agents")
        own = torch.eye(agents.size, dtype=self.logits.dtype, device=self.logits.device)
        if self.training:
            noisy = self.logits - torch.empty_like(self.logits).exponential_().clamp(min=1e-7).log()
            soft = (noisy / self.temperature).masked_fill(own != 0, -math.inf).softmax(-1)
            links = (1 - own if self.warm_up else self._top(noisy)) + (soft - soft.detach())
        else:
            links = self._top(self.logits)
        if self.gate is None:
            return links + own
        chance = self.gate(features).sigmoid()
        opened = (torch.rand_like(chance) < chance) | self.warm_up if self.training else chance > 0.5
        return (opened + (chance - chance.detach())) * links[agents.local] + own[agents.local]
