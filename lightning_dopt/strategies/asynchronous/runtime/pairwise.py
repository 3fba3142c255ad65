"""AD-PSGD: asynchronous gossip, where pairs of neighbors average independently of each other."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_choice, check_float
from lightning_dopt._utils.part import Part
from lightning_dopt.topology.base import Topology

from .edges import edge_rate, edges
from .virtual import AsyncSimulation, Backward, VirtualNode


@dataclass
class PairState:
    """State of a node: its vector ``x``, a second vector ``xt`` if the rule has momentum, further vectors, and the time of all."""

    x: Tensor
    xt: Tensor | None = None
    time: float = 0.0
    duals: Tensor | None = None
    """Dual vectors of the rule, shape (number, size of x)."""


class PairRule(Part, ABC):
    """Base class of rules that update a node after gradients and pairwise exchanges. All methods change the state in place.

    The unit of time is the duration of one gradient.
    """

    def begin(self, x: Tensor, time: float = 0.0) -> PairState:
        """Create the state of a node that starts at ``x``; the state uses ``x`` without a copy."""
        return PairState(x, None, time)

    def drift(self, state: PairState, time: float) -> None:
        """Advance the state to ``time``; called before every other event."""
        state.time = time

    @abstractmethod
    def displace(self, state: PairState, u: Tensor) -> None:
        """Apply the optimizer's step ``u``, including its sign."""

    def message(self, state: PairState) -> Tensor:
        """Return the vector that a pair exchanges: ``x``, if a subclass does not choose another one."""
        return state.x

    @abstractmethod
    def meet(self, state: PairState, difference: Tensor) -> None:
        """Apply an exchange with the own message minus the other's. The partner gets ``-difference``, which preserves all sums."""

    def replace(self, state: PairState, x: Tensor) -> PairState:
        """Return the state of a node that continues from another vector ``x``, without momentum."""
        return self.begin(x, state.time)


class Averaging(PairRule):
    """AD-PSGD: two nodes average in each exchange, ``x_i = x_j = (x_i + x_j) / 2``; gradient steps are added.

    Source: Lian, Zhang, Zhang, Liu, "Asynchronous Decentralized Parallel Stochastic Gradient Descent", arXiv 1710.06952.
    """

    def displace(self, state: PairState, u: Tensor) -> None:
        """``x += u``."""
        state.x.add_(u)

    def meet(self, state: PairState, difference: Tensor) -> None:
        """``x -= difference / 2``."""
        state.x.sub_(difference, alpha=0.5)


class PairwiseSimulation(AsyncSimulation):
    """Simulates asynchronous gossip: nodes compute gradients at their own speed, while pairs of neighbors average.

    An exchange is atomic. With ``link_seconds`` it reads both vectors, takes that time, and then applies half of the difference
    to the current vectors. So the sum over all nodes changes by gradients only. A node has one exchange at a time; later ones
    are queued.

    **Speed bias.** Nodes that compute more gradients have more influence: the limit solves ``sum_i r_i grad f_i = 0``, where
    ``r_i`` is the number of gradients per second of node ``i``. ``correct_speed`` removes this bias: it scales the steps of
    node ``i`` by ``1 / (n r_i / sum_j r_j)``.

    Args:
        topology: Communication graph: undirected, connected and fixed.
        n: Number of nodes.
        init: See :class:`AsyncSimulation`.
        backward: See :class:`AsyncSimulation`.
        optimizer: See :class:`AsyncSimulation`.
        rule: Updates after gradients and exchanges; ``None`` means :class:`Averaging` (AD-PSGD).
        rate: Exchanges per node and second, averaged over the nodes; all edges are used equally often.
        arrivals: ``"poisson"`` uses each edge at random times, ``"regular"`` at equal intervals, one edge after another.
        link_seconds: Virtual seconds that an exchange takes.
        correct_speed: Remove the speed bias.
        seconds: See :class:`AsyncSimulation`.
        seed: Seed of the random times.

    Raises:
        ValueError: an argument outside its range, or a graph that is directed, not connected or time-varying.

    Source: see :class:`Averaging` and :class:`~.Acid`.
    """

    def __init__(
        self,
        topology: Topology,
        n: int,
        init: Callable[[int], Mapping[str, Tensor]],
        backward: Backward | None,
        optimizer: Callable[[list[Tensor]], Optimizer],
        rule: PairRule | None = None,
        rate: float = 1.0,
        arrivals: Literal["poisson", "regular"] = "poisson",
        link_seconds: float = 0.0,
        correct_speed: bool = False,
        seconds: float | Sequence[float] = 1.0,
        seed: int = 0,
    ) -> None:
        owner = type(self).__name__
        super().__init__(n, init, backward, optimizer, seconds, seed)
        self.rule = rule if rule is not None else Averaging()
        self.link_seconds = check_float(owner, "link_seconds", link_seconds, 0.0)
        check_float(owner, "rate", rate, 0.0, open_low=True)
        check_choice(owner, "arrivals", arrivals, ("poisson", "regular"))
        self.states = [self.rule.begin(node.x) for node in self.nodes]
        total = sum(1 / s for s in self.seconds)
        self.scale = [total * s / n if correct_speed else 1.0 for s in self.seconds]
        self.meetings = 0
        """Number of finished exchanges."""
        self._free = [0.0] * n
        self._plan_meetings(edges(topology, n), rate, arrivals)

    def _plan_meetings(self, pairs: list[tuple[int, int]], rate: float, arrivals: str) -> None:
        for k, (i, j) in enumerate(pairs):
            each = edge_rate(len(pairs), self.n, rate)
            if arrivals == "poisson":
                self.clock.poisson(each, partial(self._schedule, i, j))
            else:
                phase = (k + 0.5) / (each * len(pairs))
                self.clock.every(1 / each, partial(self._schedule, i, j), phase)

    def _schedule(self, i: int, j: int) -> None:
        """Schedule an exchange for the next time when both nodes are free."""
        if self.link_seconds == 0:
            self._end(i, j, self._difference(i, j))
            return
        start = max(self.clock.now, self._free[i], self._free[j])
        self._free[i] = self._free[j] = start + self.link_seconds
        self.clock.after(start - self.clock.now, partial(self._start, i, j))

    def _start(self, i: int, j: int) -> None:
        difference = self._difference(i, j)
        self.clock.after(self.link_seconds, partial(self._end, i, j, difference))

    @torch.no_grad()
    def _difference(self, i: int, j: int) -> Tensor:
        self._drift(i, j)
        return self.rule.message(self.states[i]) - self.rule.message(self.states[j])

    @torch.no_grad()
    def _end(self, i: int, j: int, difference: Tensor) -> None:
        self._drift(i, j)
        self.rule.meet(self.states[i], difference)
        self.rule.meet(self.states[j], -difference)
        self.meetings += 1
        for rank in (i, j):
            self.nodes[rank].changes += 1

    def _drift(self, *ranks: int) -> None:
        for rank in ranks:
            self.rule.drift(self.states[rank], self.clock.now)

    def apply_update(self, node: VirtualNode, u: Tensor | None) -> None:
        """See :meth:`AsyncSimulation.apply_update`."""
        self._drift(node.rank)
        if u is not None:
            self.rule.displace(self.states[node.rank], u * self.scale[node.rank])

    @torch.no_grad()
    def settle(self) -> None:
        """Advance all states to the current time."""
        self._drift(*range(self.n))
