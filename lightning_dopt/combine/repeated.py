"""Several gossip exchanges per round: multi-gossip, and accelerated gossip."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.combine.base import SyncLike, WeightedSum, Wire
from lightning_dopt.comm.world import Comm
from lightning_dopt.compress import Identity
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.spectrum import consensus_rate


class _RepeatedExchanges(WeightedSum):
    """Base class of rules with ``rounds`` exchanges in a row; only one is done if it gives the exact mean."""

    rounds: int

    def exchanges(self, topology: Topology, n: int) -> int:
        """See :meth:`Combine.exchanges`."""
        return 1 if topology.is_mean(n) else self.rounds

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        if sync.signal != "value":
            raise RefusalError(
                f"Sync(signal={sync.signal!r}, combine={self!r}): repeated exchanges mix values, use signal='value'"
            )


class Repeated(_RepeatedExchanges):
    """Multi-gossip: ``rounds`` exchanges in a row, each ``x <- W x``, with consensus rate ``rho**rounds``.

    The memory of a lossy codec is updated in each exchange. Over the complete graph only one exchange is done, as it is exact. A
    time-varying topology advances with each exchange.

    Args:
        rounds: Exchanges per round of the sync (Q in DFedSAM-MGS).

    Raises:
        ValueError: ``rounds < 1``.

    Source: Shi et al., "Improving the Model Consistency of Decentralized Federated Learning", arXiv 2302.04083.
    """

    def __init__(self, rounds: int) -> None:
        self.rounds = check_int("Repeated", "rounds", rounds, 1)

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        for k in range(self.exchanges(wire.topology, wire.size)):
            value = yield from wire.mix(value, k)
        return value


class _Accelerated(_RepeatedExchanges):
    """Base class of accelerated gossip. It extrapolates, which would amplify compression errors, so codecs must be exact."""

    in_place = False

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        super().check(sync)
        if not isinstance(sync.codec, Identity):
            raise RefusalError(
                f"Sync(codec={sync.codec!r}, combine={self!r}): acceleration needs exact messages, use Identity()"
            )


class Chebyshev(_Accelerated):
    """Accelerated gossip on a fixed graph, by the Chebyshev polynomial of ``W`` with the best consensus rate.

    ``y_0 = x``, ``y_1 = W x``, ``y_{k+1} = 2 c_k / (rho c_{k+1}) W y_k - c_{k-1} / c_{k+1} y_{k-1}`` with
    ``c_k = T_k(1 / rho)``. The consensus error shrinks by ``1 / T_K(1 / rho)``. This needs about the square root
    of the number of exchanges that :class:`Repeated` needs. The mean is preserved. Some weights are negative, so the result can lie
    outside the range of the values.

    Args:
        rounds: Exchanges per round of the sync.

    Raises:
        ValueError: ``rounds < 1``; a sync with a lossy codec, or with a topology that changes or has no real spectrum.

    Source: Scaman et al., "Optimal Algorithms for Smooth and Strongly Convex Distributed Optimization in Networks"
    (MSDA), arXiv 1702.08704.
    """

    def __init__(self, rounds: int) -> None:
        self.rounds = check_int("Chebyshev", "rounds", rounds, 1)

    def check_size(self, sync: SyncLike, n: int) -> None:
        """See :meth:`Combine.check_size`."""
        if sync.topology.is_mean(n):
            return
        if sync.topology.period(n) != 1 or not sync.topology.reversible(n):
            raise RefusalError(
                f"Sync(topology={sync.topology!r}, combine={self!r}): needs one fixed undirected graph; use Ring() or another "
                "static one, or combine=Repeated(...)"
            )
        if _rate(sync.topology, n) >= 1 - 1e-12:
            raise RefusalError(
                f"Sync(topology={sync.topology!r}, combine={self!r}): repeated averaging does not converge with {n} ranks "
                "(an eigenvalue is -1); use Lazy(...)"
            )

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        if wire.topology.is_mean(wire.size):
            return (yield from wire.mix(value))
        rho = _rate(wire.topology, wire.size)
        c_old, c = 1.0, 1.0 / rho
        old, y = value, (yield from wire.mix(value.clone()))
        for k in range(1, self.rounds):
            c_new = 2.0 / rho * c - c_old
            mixed = yield from wire.mix(y.clone(), k)
            old, y = y, mixed.mul_(2.0 * c / (rho * c_new)).sub_(old, alpha=c_old / c_new)
            c_old, c = c, c_new
        return y


class MomentumGossip(_Accelerated):
    """Accelerated gossip for slowly changing graphs, by Nesterov's method on the consensus error.

    ``y = x + q (x - x_previous)``, ``x <- y - (y - W y) / s`` in every exchange, ``s = 1 - lambda_min(W)``,
    ``q = (sqrt(chi) - 1) / (sqrt(chi) + 1)``, ``chi = s / (1 - lambda_2(W))``. It needs about ``sqrt(chi)`` exchanges
    where plain gossip needs ``chi``. This holds for a fixed graph, for occasional changes, and for changes around a fixed connected
    subgraph (skeleton). For arbitrary changes no method can achieve it.

    Args:
        rounds: Exchanges per round of the sync.
        chi: Condition number of the graph; ``None`` computes the worst value over a period.

    Raises:
        ValueError: ``rounds < 1`` or ``chi < 1``; a sync with a lossy codec or a directed topology, or ``chi=None`` with a topology
            that is not periodic or has rounds that do not connect all ranks.

    Source: Metelev, Rogozin, Kovalev, Gasnikov, "Is Consensus Acceleration Possible in Decentralized Optimization over
    Slowly Time-Varying Networks?", arXiv 2301.11817.
    """

    def __init__(self, rounds: int, chi: float | None = None) -> None:
        self.rounds = check_int("MomentumGossip", "rounds", rounds, 1)
        self.chi = None if chi is None else check_float("MomentumGossip", "chi", chi, 1.0)

    def check_size(self, sync: SyncLike, n: int) -> None:
        """See :meth:`Combine.check_size`."""
        if sync.topology.is_mean(n):
            return
        if not sync.topology.symmetric(n):
            raise RefusalError(
                f"Sync(topology={sync.topology!r}, combine={self!r}): needs symmetric weights, use Ring() or similar"
            )
        period = sync.topology.period(n)
        if self.chi is None and (
            period is None or any(consensus_rate(sync.topology.matrix(n, t)) >= 1 - 1e-12 for t in range(period))
        ):
            raise RefusalError(
                f"Sync(topology={sync.topology!r}, combine=MomentumGossip(chi=None)): no round by itself connects all {n} ranks, "
                "or rounds never repeat; give the condition number chi of the skeleton, or use combine=Repeated(...)"
            )

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        if wire.topology.is_mean(wire.size):
            return (yield from wire.mix(value))
        spread, chi = _condition(wire.topology, wire.size, self.chi)
        q = (math.sqrt(chi) - 1.0) / (math.sqrt(chi) + 1.0)
        old, x = value, value
        for k in range(self.rounds):
            y = x + q * (x - old)
            mixed = yield from wire.mix(y.clone(), k)
            old, x = x, mixed.sub_(y).div_(spread).add_(y)
        return x


def _rate(topology: Topology, n: int) -> float:
    return consensus_rate(topology.matrix(n), None if topology.doubly_stochastic(n) else topology.stationary(n))


def _condition(topology: Topology, n: int, chi: float | None) -> tuple[float, float]:
    """Return ``1 - lambda_min`` and ``chi``, the worst values over a period; without a period, 2 and the given ``chi``."""
    period = topology.period(n)
    if period is None:
        assert chi is not None  # ensured by check_size
        return 2.0, chi
    spectra = [torch.linalg.eigvalsh(topology.matrix(n, t)) for t in range(period)]
    spread = 1.0 - min(float(s[0]) for s in spectra)
    return spread, chi if chi is not None else spread / (1.0 - max(float(s[-2]) for s in spectra))
