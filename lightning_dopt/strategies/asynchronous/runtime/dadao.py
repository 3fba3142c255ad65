"""DADAO: accelerated asynchronous optimization of strongly convex functions with known constants."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.products import matmul
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.rates import rates
from lightning_dopt.topology.weights import UndirectedGraph

from .pairwise import PairRule, PairState

X, XT, Y, YT, Z, ZT = range(6)


class Dadao(PairRule):
    """DADAO: gossip that converges linearly to the minimum of ``sum_i f_i``, for strongly convex and smooth ``f_i``.

    Unlike with :class:`~.Averaging`, neither non-IID data nor different speeds of the nodes change the
    limit. A node has six vectors. ``x`` and ``xt`` follow the gradients. The dual vectors ``y``, ``yt``, ``z`` and ``zt`` make the
    nodes agree: ``y + z`` is what a pair exchanges, and the sum of ``z`` over the nodes stays zero. Between events the vectors
    follow a linear differential equation, integrated exactly.

    Gradients must be steps of ``torch.optim.SGD(lr=1 / (4 * smoothness))`` without momentum: the rule divides them by ``lr``.

    Args:
        mu: Strong convexity of every ``f_i``. Weight decay of this size gives it to every convex loss.
        smoothness: Lipschitz constant of every gradient.
        chi1: Time in which plain averaging brings the nodes together (:class:`~lightning_dopt.topology.EdgeRates`), in units of
            one gradient.

    Raises:
        ValueError: constants that are not positive, or ``mu > smoothness``.

    Source: Nabli, Oyallon, "DADAO: Decoupled Accelerated Decentralized Asynchronous Optimization", arXiv 2208.00779. There the
    times of gradients are random; here nodes compute without breaks.
    """

    def __init__(self, mu: float, smoothness: float, chi1: float) -> None:
        self.smoothness = check_float("Dadao", "smoothness", smoothness, 0.0, open_low=True)
        self.mu = check_float("Dadao", "mu", mu, 0.0, smoothness, open_low=True)
        self.chi1 = check_float("Dadao", "chi1", chi1, 0.0, open_low=True)

    @property
    def _nu(self) -> float:
        return self.mu / 2

    @property
    def _root(self) -> float:
        return math.sqrt(self._nu / self.smoothness)

    @classmethod
    def of(cls, topology: Topology, n: int, mu: float, smoothness: float) -> Dadao:
        """Create the rule for ``n`` nodes that exchange as often as :meth:`rate` says.

        Raises:
            ValueError: see :class:`Dadao` and :meth:`rate`.
        """
        exchanges = n / 2 * cls.rate(topology, n)
        assert isinstance(topology, UndirectedGraph)  # checked by rate
        return cls(mu, smoothness, rates(topology, n, total=exchanges).chi1)

    @staticmethod
    def rate(topology: Topology, n: int) -> float:
        """Return the exchanges per node and gradient: ``sqrt(2 chi1 chi2)`` in the whole graph, for link rates that sum to one.

        Raises:
            ValueError: a graph that is directed or not connected, the complete graph, or fewer than two nodes.
        """
        if not isinstance(topology, UndirectedGraph):
            raise RefusalError(f"Dadao(topology={topology!r}): must be an undirected graph other than Complete()")
        return rates(topology, n).exchange_rate * 2 / n

    def flow(self) -> Tensor:
        """Return the matrix of the linear differential equation between events, float64, shape (6, 6)."""
        eta, a, theta = self._root / 8, self._root / 4, 0.5 / self._root
        m = torch.zeros(6, 6, dtype=torch.float64)
        m[X, X], m[X, XT] = -eta, eta
        m[XT, X], m[XT, XT] = eta, -eta
        m[Y, Y], m[Y, YT] = -a, a
        m[YT, XT], m[YT, Y], m[YT, Z] = -theta * self._nu, -theta, -theta
        m[Z, Z], m[Z, ZT] = -a, a
        m[ZT, Z], m[ZT, ZT] = eta, -eta
        return m

    def begin(self, x: Tensor, time: float = 0.0) -> PairState:
        """``xt`` starts as a copy of ``x``, the dual vectors as zero."""
        return PairState(x, x.clone(), time, torch.zeros(4, *x.shape, dtype=x.dtype, device=x.device))

    def drift(self, state: PairState, time: float) -> None:
        """Follow the differential equation until ``time``."""
        if time == state.time:
            return
        xt, duals = _more(state)
        step = torch.linalg.matrix_exp(self.flow() * (time - state.time)).to(duals)
        moved = matmul(step, torch.stack([state.x, xt, *duals]))
        state.x.copy_(moved[X])
        xt.copy_(moved[XT])
        duals.copy_(moved[Y:])
        state.time = time

    def displace(self, state: PairState, u: Tensor) -> None:
        """Apply the gradient ``g = -4 smoothness u``: with ``q = g - nu x - yt``, move ``x``, ``xt`` and ``yt`` along ``q``."""
        xt, duals = _more(state)
        q = -4 * self.smoothness * u - self._nu * state.x - duals[YT - Y]
        state.x.sub_(q, alpha=0.25 / self.smoothness)
        xt.sub_(q, alpha=0.25 / math.sqrt(self.smoothness * self._nu))
        duals[YT - Y].add_(q, alpha=1 + self._root / 4)

    def message(self, state: PairState) -> Tensor:
        """``y + z``."""
        duals = _more(state)[1]
        return duals[Y - Y] + duals[Z - Y]

    def meet(self, state: PairState, difference: Tensor) -> None:
        """``z -= difference / 2``, ``zt -= 2 chi1 sqrt(smoothness / nu) difference``."""
        duals = _more(state)[1]
        duals[Z - Y].sub_(difference, alpha=0.5)
        duals[ZT - Y].sub_(difference, alpha=2 * self.chi1 / self._root)

    def replace(self, state: PairState, x: Tensor) -> PairState:
        """Continue from another ``x`` with the same dual vectors, so that their sums over the nodes stay."""
        return PairState(x, x.clone(), state.time, state.duals)


def _more(state: PairState) -> tuple[Tensor, Tensor]:
    assert state.xt is not None  # both are set by begin
    assert state.duals is not None
    return state.xt, state.duals
