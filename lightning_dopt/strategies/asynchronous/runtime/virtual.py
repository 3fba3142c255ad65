"""Simulation of asynchronous nodes with different speeds in one process, the base of all simulated methods."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import FlatTensors

from .clock import EventClock

Replica = dict[str, Tensor]
Backward = Callable[[int, Replica, int], None]


class VirtualNode:
    """A simulated node, with its parameters in one flat buffer and its optimizer.

    Args:
        rank: Rank of the node.
        tensors: Initial parameters, ``{name: tensor}``, with the same dtype and device.
        optimizer: Called with a list of parameters; returns the optimizer.

    Raises:
        ValueError: no parameters, or parameters of several dtypes or devices.
    """

    def __init__(
        self, rank: int, tensors: Mapping[str, Tensor], optimizer: Callable[[list[Tensor]], Optimizer]
    ) -> None:
        self.rank = rank
        self.parameters: Replica = {k: t.detach().clone().requires_grad_() for k, t in tensors.items()}
        lanes = FlatTensors(self.parameters).lanes
        if len(lanes) != 1:
            raise RefusalError(f"VirtualNode(tensors=<{len(lanes)} kinds>): needs parameters of one dtype and device")
        self.fields = lanes[0].fields
        self.x = lanes[0].live
        """All parameters as one flat vector; the parameters are views of it."""
        self.optimizer = optimizer(list(self.parameters.values()))
        self.gradients = 0
        """Number of applied gradients."""
        self.changes = 0
        """Number of changes of ``x`` by anything other than this node's gradients."""
        self.changes_at_start = 0

    def displacement(self) -> Tensor:
        """Return the optimizer's step for the stored gradients, without changing ``x``.

        The gradients may have been computed at an older ``x``. Momentum and weight decay use the current one.
        """
        before = self.x.clone()
        self.optimizer.step()
        moved = self.x - before
        self.x.copy_(before)
        return moved


class AsyncSimulation:
    """Simulates ``n`` nodes that compute gradients at their own speed, without waiting for each other.

    A gradient is computed at the ``x`` that the node has at the start, and is applied ``seconds`` later to the current ``x``.
    Subclasses define how nodes communicate.

    Args:
        n: Number of nodes.
        init: Called with a rank; returns its parameters, ``{name: tensor}``.
        backward: Called with (rank, parameters, index of the gradient from 1 on); sets ``grad`` of the parameters. ``None``
            simulates consensus without gradients.
        optimizer: Called with a list of parameters; returns the optimizer.
        seconds: Virtual seconds per gradient, one number or one per node.
        seed: Seed of all random numbers.

    Raises:
        ValueError: ``n < 1``, speeds that are not positive, or the wrong number of them.
    """

    def __init__(
        self,
        n: int,
        init: Callable[[int], Mapping[str, Tensor]],
        backward: Backward | None,
        optimizer: Callable[[list[Tensor]], Optimizer],
        seconds: float | Sequence[float] = 1.0,
        seed: int = 0,
    ) -> None:
        owner = type(self).__name__
        self.n = check_int(owner, "n", n, 1)
        self.seconds = seconds_of(owner, seconds, n)
        self.clock = EventClock(seed)
        self.backward = backward
        self.nodes = [VirtualNode(rank, init(rank), optimizer) for rank in range(n)]
        self.staleness: Counter[int] = Counter()
        """Histogram of staleness: for each number of other changes of ``x`` during a gradient, how many gradients had it."""
        for node in self.nodes:
            self._begin(node)

    def _begin(self, node: VirtualNode) -> None:
        node.changes_at_start = node.changes
        node.optimizer.zero_grad()
        if self.backward is not None:
            self.backward(node.rank, node.parameters, node.gradients + 1)
        self.clock.after(self.seconds[node.rank], lambda: self._finish_gradient(node))

    def _finish_gradient(self, node: VirtualNode) -> None:
        with torch.no_grad():
            u = node.displacement() if self.backward is not None else None
            self.staleness[node.changes - node.changes_at_start] += 1
            node.gradients += 1
            self.apply_update(node, u)
        self._begin(node)

    def apply_update(self, node: VirtualNode, u: Tensor | None) -> None:
        """Called when a gradient of ``node`` is finished, with the optimizer's step ``u`` (``None`` without gradients)."""
        if u is not None:
            node.x.add_(u)

    def settle(self) -> None:
        """Advance all nodes to the current time; for subclasses with nodes that also change between events."""

    def run(self, seconds: float) -> AsyncSimulation:
        """Run the simulation for ``seconds`` of virtual time."""
        self.clock.run(seconds)
        self.settle()
        return self

    def stacked(self, name: str = "x") -> Tensor:
        """Return one parameter of all nodes, shape (n, ...)."""
        return torch.stack([node.parameters[name].detach() for node in self.nodes])

    def distance(self) -> float:
        """Return the consensus distance ``sqrt(mean_i ||x_i - mean||^2)``."""
        x = torch.stack([node.x for node in self.nodes])
        return float((x - x.mean(0)).square().sum(1).mean().sqrt())

    @property
    def gradients(self) -> list[int]:
        """Number of gradients of each node."""
        return [node.gradients for node in self.nodes]


def seconds_of(owner: str, seconds: float | Sequence[float], n: int) -> list[float]:
    """Return the seconds per gradient of each of ``n`` nodes.

    Raises:
        ValueError: a duration that is not positive, or the wrong number of them.
    """
    out = [float(seconds)] * n if isinstance(seconds, (int, float)) else list(seconds)
    if len(out) != n:
        raise RefusalError(f"{owner}(seconds={seconds!r}): must be one number or {n} numbers")
    return [check_float(owner, "seconds", s, 0.0, open_low=True) for s in out]
