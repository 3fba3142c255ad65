"""A2CiD2: continuous local momentum that accelerates pairwise averaging on poorly connected graphs."""

from __future__ import annotations

import math

from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.rates import rates
from lightning_dopt.topology.weights import UndirectedGraph

from .pairwise import PairRule, PairState


class Acid(PairRule):
    """A2CiD2: pairwise averaging with momentum, by a second vector ``xt`` per node that is mixed continuously with ``x``.

    Use it instead of :class:`~.Averaging` on poorly connected graphs such as rings.

    Between events ``x' = eta (xt - x)``, ``xt' = eta (x - xt)``, integrated exactly. A gradient step adds the same ``u`` to
    both vectors, for any optimizer. An exchange with difference ``D = x_i - x_j`` does ``x_i -= D / 2``, ``xt_i -= alpha D``.
    If all ``x`` and ``xt`` start equal, ``sum x = sum xt`` at any common time, and both sums change by gradients only. The time
    to consensus decreases from ``chi1`` to ``sqrt(chi1 chi2)``; on the complete graph there is no gain.

    Args:
        eta: Mixing rate of ``x`` and ``xt``, per unit of time.
        alpha: Step size of ``xt`` in an exchange, as a multiple of the difference.

    Raises:
        ValueError: a value that is not positive.

    Source: Nabli, Belilovsky, Oyallon, "A2CiD2: Accelerating Asynchronous Communication in Decentralized Deep
    Learning", arXiv 2306.08289. The use with optimizers other than SGD with momentum is ours.
    """

    def __init__(self, eta: float, alpha: float) -> None:
        self.eta = check_float("Acid", "eta", eta, 0.0, open_low=True)
        self.alpha = check_float("Acid", "alpha", alpha, 0.0, open_low=True)

    @classmethod
    def of(cls, topology: Topology, n: int, rate: float = 1.0) -> Acid:
        """Create the rule with the paper's constants: ``eta = 1 / (2 sqrt(chi1 chi2))``, ``alpha = sqrt(chi1 / chi2) / 2``.

        Args:
            topology: Communication graph.
            n: Number of nodes.
            rate: Exchanges per node and unit of time.

        Raises:
            ValueError: a graph that is directed or not connected, the complete graph, or fewer than two nodes.
        """
        if not isinstance(topology, UndirectedGraph):
            raise RefusalError(f"Acid.of(topology={topology!r}): must be an undirected graph other than Complete()")
        known = rates(topology, n, total=check_float("Acid.of", "rate", rate, 0.0, open_low=True) * n / 2)
        return cls(known.eta, known.momentum_step)

    def begin(self, x: Tensor, time: float = 0.0) -> PairState:
        """``xt`` starts as a copy of ``x``."""
        return PairState(x, x.clone(), time)

    def drift(self, state: PairState, time: float) -> None:
        """Mix ``x`` and ``xt`` until ``time``: their difference shrinks by ``exp(-2 eta (time - state.time))``."""
        x, xt = _both(state)
        if time != state.time:
            moved = (xt - x).mul_(0.5 * -math.expm1(-2 * self.eta * (time - state.time)))
            x.add_(moved)
            xt.sub_(moved)
            state.time = time

    def displace(self, state: PairState, u: Tensor) -> None:
        """``x += u``, ``xt += u``."""
        for vector in _both(state):
            vector.add_(u)

    def meet(self, state: PairState, difference: Tensor) -> None:
        """``x -= difference / 2``, ``xt -= alpha difference``."""
        x, xt = _both(state)
        x.sub_(difference, alpha=0.5)
        xt.sub_(difference, alpha=self.alpha)


def _both(state: PairState) -> tuple[Tensor, Tensor]:
    assert state.xt is not None  # set by begin
    return state.x, state.xt
