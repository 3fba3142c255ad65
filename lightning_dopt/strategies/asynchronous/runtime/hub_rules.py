"""Rules of a hub for asynchronous pushes: when it updates the reference, with which weights, and by which optimizer."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from math import isclose
from typing import Literal

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import SGD, Outer


class HubWhen(Part, ABC):
    """Base class of rules for when the hub updates the reference, and whether workers wait for it."""

    apart: bool = False
    """Whether each push is a separate update; otherwise all collected pushes are applied in one."""

    waits: bool = True
    """Whether a worker waits for the update with its push; otherwise it gets the current reference at once."""

    period: float | None = None
    """Seconds between updates at fixed times; ``None`` if updates depend on pushes."""

    @abstractmethod
    def delay(self, gathered: int, alive: int, phase: float = 0.0) -> float | None:
        """Return the seconds until the hub should step, or ``None`` if it should not.

        Args:
            gathered: Number of collected pushes.
            alive: Number of workers.
            phase: Seconds that the last phase took, if local steps are dynamic, so that all phases take about as long.
        """


class OnArrival(HubWhen):
    """Updates the reference with each push, in the order of arrival.

    Args:
        grace: Seconds that the first push waits for others, or until all workers have pushed. All collected pushes are then
            applied one after another, before their workers continue.
        slack: The same as a fraction of the worker's phase, with dynamic local steps only; the longer time counts.

    Raises:
        ValueError: ``grace < 0``, or ``slack`` outside [0, 1).
    """

    apart = True

    def __init__(self, grace: float = 0.0, slack: float = 0.0) -> None:
        self.grace = check_float("OnArrival", "grace", grace, 0.0)
        self.slack = check_float("OnArrival", "slack", slack, 0.0, 1.0, open_high=True)

    def delay(self, gathered: int, alive: int, phase: float = 0.0) -> float | None:
        """See :meth:`HubWhen.delay`."""
        grace = max(self.grace, self.slack * phase)
        if gathered >= alive or grace == 0.0:
            return 0.0
        return grace if gathered == 1 else None


class Count(HubWhen):
    """Updates the reference once per ``pushes`` pushes.

    Args:
        pushes: Number of pushes per update.
        wait: Whether workers wait for the update with their push. If ``pushes`` is the number of workers, this is the
            synchronous method. With fewer it is a quorum, and later pushes count in the next round. An update never waits for
            more pushes than there are workers.
        grace: Seconds that an update waits for further pushes once there are enough, or until all workers have pushed.

    Raises:
        ValueError: ``pushes < 1`` or ``grace < 0``.
    """

    def __init__(self, pushes: int, wait: bool = False, grace: float = 0.0) -> None:
        self.pushes = check_int("Count", "pushes", pushes, 1)
        self.wait = check_flag("Count", "wait", wait)
        self.grace = check_float("Count", "grace", grace, 0.0)

    @property
    def waits(self) -> bool:  # type: ignore[override]
        """See :attr:`HubWhen.waits`."""
        return self.wait

    def delay(self, gathered: int, alive: int, phase: float = 0.0) -> float | None:
        """See :meth:`HubWhen.delay`."""
        enough = min(self.pushes, alive) if self.wait else self.pushes
        if gathered < enough:
            return None
        if self.grace == 0.0 or gathered >= max(alive, enough):
            return 0.0
        return self.grace if gathered == enough else None


class Timer(HubWhen):
    """Updates the reference every ``seconds``, with the pushes received so far. Workers wait for the update.

    An update without pushes increases the version, but does not change the reference or the outer optimizer.

    Args:
        seconds: Time between updates.

    Raises:
        ValueError: ``seconds <= 0``.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = check_float("Timer", "seconds", seconds, 0.0, open_low=True)

    @property
    def period(self) -> float:  # type: ignore[override]
        """See :attr:`HubWhen.period`."""
        return self.seconds

    def delay(self, gathered: int, alive: int, phase: float = 0.0) -> float | None:
        """Return ``None``, as updates do not depend on pushes."""
        return None


@dataclass(frozen=True)
class Arrival:
    """Metadata of a push, from which its weight in an update is computed.

    Args:
        worker: Rank of the worker.
        staleness: Updates of the hub since the worker got its reference, without the current one.
        turn: Updates of the hub since the last one with a push of this worker, including the current one.
        repeats: Number of pushes of this worker in the current update.
        steps: Optimizer steps of the push.
    """

    worker: int
    staleness: int
    turn: int = 1
    repeats: int = 1
    steps: int = 1


class HubWeights(Part, ABC):
    """Base class of rules for the weights ``w_k`` of pushes. The outer gradient of an update is ``sum_k w_k g_k``."""

    @abstractmethod
    def weights(self, arrivals: Sequence[Arrival], n: int) -> list[float]:
        """Return one weight per push, for ``n`` workers."""

    def check(self, n: int) -> None:
        """Check that the rule supports ``n`` workers.

        Raises:
            ValueError: the rule does not support that number.
        """


class EqualWeights(HubWeights):
    """Plain mean over the pushes of an update. Workers that push more often have more influence."""

    def weights(self, arrivals: Sequence[Arrival], n: int) -> list[float]:
        """See :meth:`HubWeights.weights`."""
        return [1.0 / len(arrivals)] * len(arrivals)


class StepWeights(HubWeights):
    """Mean over the pushes of an update, weighted by their numbers of optimizer steps."""

    def weights(self, arrivals: Sequence[Arrival], n: int) -> list[float]:
        """See :meth:`HubWeights.weights`."""
        total = sum(a.steps for a in arrivals)
        return [a.steps / total for a in arrivals]


class StalenessWeights(HubWeights):
    """Mean over the pushes of an update, each multiplied by ``(1 + staleness)^(-power)``; weights sum to at most one.

    Args:
        power: Exponent of the discount for stale pushes; 0 is the plain mean.

    Raises:
        ValueError: ``power < 0``.

    Source: Xie et al., "Asynchronous Federated Optimization", arXiv 1903.03934 (polynomial discount).
    """

    def __init__(self, power: float = 0.5) -> None:
        self.power = check_float("StalenessWeights", "power", power, 0.0)

    def weights(self, arrivals: Sequence[Arrival], n: int) -> list[float]:
        """See :meth:`HubWeights.weights`."""
        return [(1.0 + a.staleness) ** -self.power / len(arrivals) for a in arrivals]


class TimeCorrected(HubWeights):
    """Weights that correct for the speed of workers, so that slow ones count as much as fast ones.

    The weight of worker ``i`` is ``share_i`` times the number of updates since the last one with a push of it, divided among
    its pushes. Up to its last push, its weights sum to ``share_i`` times the number of updates, for any speed. Durations need
    not be known. If the hub updates at fixed times (period ``D``) and a worker needs ``T`` seconds, the weight is ``ceil(T / D)
    share_i``. Otherwise it is on average ``share_i`` divided by the fraction of updates in which the worker takes part, as
    published.

    Args:
        shares: Weight of each worker, above 0, summing to one; ``None`` weights all equally.

    Raises:
        ValueError: shares that are not positive, do not sum to one, or are not one per worker (when their number is known).

    Source: Fraboni et al., "A General Theory for Federated Optimization with Asynchronous and Heterogeneous Clients Updates",
    arXiv 2206.10189; counting updates instead of using known durations is ours.
    """

    def __init__(self, shares: Sequence[float] | None = None) -> None:
        self.shares = shares if shares is None else [float(s) for s in shares]
        if self.shares is not None and (min(self.shares, default=0.0) <= 0.0 or not isclose(sum(self.shares), 1.0)):
            raise RefusalError(f"TimeCorrected(shares={shares!r}): must be positive numbers that sum to 1")

    def check(self, n: int) -> None:
        """See :meth:`HubWeights.check`."""
        if self.shares is not None and len(self.shares) != n:
            raise RefusalError(f"TimeCorrected(shares={self.shares!r}): must be {n} numbers, one per worker")

    def weights(self, arrivals: Sequence[Arrival], n: int) -> list[float]:
        """See :meth:`HubWeights.weights`."""
        shares = self.shares if self.shares is not None else [1.0 / n] * n
        return [shares[a.worker] * a.turn / a.repeats for a in arrivals]


class HubRule(Part):
    """An asynchronous method with a hub, made of four components.

    Args:
        when: When the hub updates the reference; ``None`` means with each push.
        weights: Weights of the pushes in an update; ``None`` means the plain mean.
        outer: Outer optimizer of the reference, as in a plan, with the weighted sum as its gradient; ``None`` means ``SGD()``.
        signal: Content of the pushes. ``"delta"`` sends the worker's change ``base - x`` since it got the reference.
            ``"value"`` sends the weights ``x``, and the hub uses the gradient ``reference - x``, which also pulls towards stale
            weights.

    Raises:
        ValueError: an unknown signal.
    """

    def __init__(
        self,
        when: HubWhen | None = None,
        weights: HubWeights | None = None,
        outer: Outer | None = None,
        signal: Literal["delta", "value"] = "delta",
    ) -> None:
        self.when = when if when is not None else OnArrival()
        self.weights = weights if weights is not None else EqualWeights()
        self.outer = outer if outer is not None else SGD()
        self.signal: Literal["delta", "value"] = signal
        check_choice("HubRule", "signal", signal, ("delta", "value"))
