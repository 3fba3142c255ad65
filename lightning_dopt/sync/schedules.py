"""When: schedules that determine the optimizer steps of a sync.

* After the last step only syncs with ``AtEnd()`` run, and results in flight are applied. A strategy leaves the mean of all
  replicas in the module after ``fit``; with a bare engine add ``Sync(when=AtEnd())``.
* Gradients need ``Every(1)``, and ``QSR``, ``ByBytes``, ``ByRank`` and ``Drifted`` cannot stand inside ``After`` or ``Until``.

If a later phase has an anchor (outer optimizer or compressed changes), its first round is a plain average, because the anchor
is outdated. ``Sync(After(1000, Every(50)), outer=Nesterov())`` is thus DiLoCo from step 1050 on.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod

from typing_extensions import override

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.part import Part
from lightning_dopt._utils.random import uniform
from lightning_dopt.errors import RefusalError

__all__ = ["QSR", "After", "AtEnd", "Bernoulli", "ByBytes", "ByRank", "Drifted", "Either", "Every", "Until", "When"]


class When(Part, ABC):
    """A schedule over optimizer steps.

    Steps are numbered from 1 and count *attempted* steps of the clock optimizer (after gradient accumulation; a step
    that loss scaling skips still counts). A schedule depends only on this number and on shared seeds, so all ranks get
    the same result without communication.
    """

    at_end: bool = False
    """Whether the sync runs once more after the last step of training."""

    is_default: bool = False
    """Whether a published method has made it from its default ``sync_every``, so that the user has not chosen the rounds."""

    measured: bool = False
    """Whether a sync depends on the consensus distance, which the engine measures."""

    reads_lr: bool = False
    """Whether the length of a round depends on the learning rate at its begin."""

    reads_size: bool = False
    """Whether the length of a round depends on the size of the sync's messages."""

    reads_rank: bool = False
    """Whether that size is given as the reduction of the rank of :class:`~lightning_dopt.compress.MeanRank`."""

    period: int | None = None
    """Steps from one sync to the next, if that number is constant."""

    rate: float | None = None
    """Average number of syncs per optimizer step, if known, without those at the end of training."""

    begins: int = 0
    """Number of steps before the schedule begins."""

    ends: int | None = None
    """The last step with a sync; ``None`` if there is no limit."""

    @property
    def in_rounds(self) -> bool:
        """Whether :meth:`length` determines the length of each round at its begin."""
        return self.reads_lr or self.reads_size

    @abstractmethod
    def due(self, step: int) -> bool:
        """Return whether the sync is due at optimizer step ``step`` (1 is the first)."""

    def length(self, lr: float, step: int, share: float = 1.0) -> int:
        """Return the number of steps of the round that begins now. Required with :attr:`reads_lr` or :attr:`reads_size`.

        Args:
            lr: Learning rate of the next step.
            step: Number of completed steps.
            share: Current size of the sync's messages, relative to the size at the start.
        """
        raise NotImplementedError(f"{type(self).__name__}: reads_lr and reads_size need a method length()")

    def too_far(self, distance: float, norm: float) -> bool:
        """Return whether replicas differ enough for a sync. Required with :attr:`measured`.

        Args:
            distance: Consensus distance, as in ``consensus/distance``.
            norm: Norm of the mean model.
        """
        raise NotImplementedError(f"{type(self).__name__}: measured needs a method too_far()")

    @property
    def candidates(self) -> When:
        """Schedule of the steps at which a sync is possible, independent of measurements."""
        return self


class Every(When):
    """Every ``n``-th step: due when ``step > offset`` and ``(step - offset) % n == 0``.

    Args:
        n: The period in optimizer steps (called H, tau or K in papers). With ``offset=0`` the first sync belongs to
            step ``n``, so every round, the first included, has exactly ``n`` steps.
        offset: Number of steps by which the schedule is shifted.

    Raises:
        ValueError: ``n < 1`` or ``offset < 0``.
    """

    def __init__(self, n: int = 1, offset: int = 0) -> None:
        self.n = check_int("Every", "n", n, 1)
        self.offset = check_int("Every", "offset", offset, 0)
        self.period = self.n
        self.rate = 1.0 / self.n

    @override
    def due(self, step: int) -> bool:
        return step > self.offset and (step - self.offset) % self.n == 0


class Bernoulli(When):
    """Sync at each step with probability ``p``. The draw depends on ``(seed, step)``, so it is the same on all ranks.

    Args:
        p: Probability in (0, 1].
        seed: Seed of the draws.

    Raises:
        ValueError: ``p`` outside (0, 1] or a negative seed.
    """

    def __init__(self, p: float, seed: int = 0) -> None:
        self.p = check_float("Bernoulli", "p", p, 0.0, 1.0, open_low=True)
        self.seed = check_int("Bernoulli", "seed", seed, 0)
        self.rate = self.p

    @override
    def due(self, step: int) -> bool:
        return uniform(self.seed, step) < self.p


class Drifted(When):
    """Sync when the consensus distance exceeds a threshold. It is measured at the steps of ``when``.

    The distance is that of ``consensus/distance``, ``sqrt(mean_i ||x_i - mean||^2)``, estimated from a random sketch: a
    measurement sends 257 numbers instead of the model. The estimate is unbiased, with an error of about 10 %, and equal
    on all ranks, so they all make the same decision. A measurement needs all ranks, also over a sparse graph.

    Args:
        threshold: Consensus distance above which ranks sync, above 0.
        when: Schedule of the measurements; ``None`` means every step.
        relative: Whether the threshold is relative to the norm of the mean model.

    Raises:
        ValueError: ``threshold <= 0``, or ``when`` is itself a schedule that measures.

    Source: Kong et al., "Consensus Control for Decentralized Deep Learning", arXiv 2102.04828.
    """

    measured = True

    def __init__(self, threshold: float, when: When | None = None, relative: bool = False) -> None:
        self.threshold = check_float("Drifted", "threshold", threshold, 0.0, open_low=True)
        if when is None:
            when = Every(1)
        self.when = _unmeasured("Drifted", when)
        self.relative = relative

    @override
    def due(self, step: int) -> bool:
        """Return whether the distance is measured at ``step``; the engine decides whether a sync follows."""
        return self.when.due(step)

    @override
    def too_far(self, distance: float, norm: float) -> bool:
        if self.relative:
            return distance > self.threshold * norm
        return distance > self.threshold

    @property
    @override
    def candidates(self) -> When:
        return self.when


class ByBytes(When):
    """Rounds with a length proportional to message size.

    The first round has ``n`` steps, later ones ``max(least, ceil(n bytes / first bytes))``.

    For codecs with messages that change in size during training, such as :class:`~lightning_dopt.compress.KeepEnergy`.
    Smaller messages are sent more frequently, so the traffic per step stays constant. If several syncs share this
    schedule, the first one determines the length.

    Args:
        n: Length of the first round, in optimizer steps.
        least: Shortest round.

    Raises:
        ValueError: an option below 1, or ``least`` above ``n``.

    Source: after Qi et al., "DiLoCoX", arXiv 2506.21263. This rule is our own; the paper's is :class:`ByRank`.
    """

    reads_size = True

    def __init__(self, n: int, least: int = 1) -> None:
        self.n = check_int("ByBytes", "n", n, 1)
        self.least = check_int("ByBytes", "least", least, 1)
        if least > n:
            raise RefusalError(f"ByBytes(n={n}, least={least}): the shortest round cannot be longer than the first")
        self.rate = 1.0 / self.n  # of messages as they start

    @override
    def due(self, step: int) -> bool:
        """Return whether a sync is possible at ``step``; the engine determines the end of the round."""
        return step >= 1

    @override
    def length(self, lr: float, step: int, share: float = 1.0) -> int:
        return max(self.least, math.ceil(self.n * share))


class ByRank(When):
    """DiLoCoX's rounds: ``n (r_1 - r) / r_1`` steps after a message of rank ``r``, where ``r_1`` is the initial rank.

    The sync needs the codec :class:`~lightning_dopt.compress.MeanRank`. Until its window is full, rounds have ``n`` steps. Then
    they are short while the rank is near ``r_1``, and approach ``n`` as it falls: the opposite of :class:`ByBytes`.

    Args:
        n: Length of the first rounds, in optimizer steps.
        least: Shortest round. The paper has none, so that its rule gives no steps for ``r = r_1``.

    Raises:
        ValueError: an option below 1, or ``least`` above ``n``.

    Source: Qi et al., "DiLoCoX", arXiv 2506.21263, algorithm 3.
    """

    reads_size = reads_rank = True

    def __init__(self, n: int, least: int = 1) -> None:
        self.n = check_int("ByRank", "n", n, 1)
        self.least = check_int("ByRank", "least", least, 1)
        if least > n:
            raise RefusalError(f"ByRank(n={n}, least={least}): the shortest round cannot be longer than the first")
        self.rate = 1.0 / self.n  # of the first rounds

    @override
    def due(self, step: int) -> bool:
        """Return whether a sync is possible at ``step``; the engine determines the end of the round."""
        return step >= 1

    @override
    def length(self, lr: float, step: int, share: float = 1.0) -> int:
        """See :meth:`When.length`; ``share`` is ``(r_1 - r) / r_1``."""
        return max(self.least, round(self.n * share))


class QSR(When):
    """Quadratic synchronization rule: rounds grow as the learning rate falls, ``H = max(base, floor((alpha / lr)^power))``.

    The learning rate is read when a round begins, after averaging and after the scheduler's step. It is that of the
    first trainable parameter (in most models the first group of the optimizer). It must be equal on all ranks, so
    strategies refuse schedulers that depend on a metric. With a rate of 0 a round has ``base`` steps.

    Args:
        alpha: Growth: about 0.0175 for AdamW with a peak of 0.008, 0.2 to 0.3 for SGD. Rounds are longer than ``base`` where the
            rate is below ``alpha / base^(1 / power)``; 0 keeps them at ``base``.
        base: Length of the shortest round, in optimizer steps.
        power: 2 is the rule of the paper, which compares it with 1 and 3.
        warmup: Rounds that begin in the first ``warmup`` steps have ``base`` steps: those in which the learning rate rises.
        steps: Total number of optimizer steps, at which the last round ends. With ``None``, add a sync with ``AtEnd()``.

    Raises:
        ValueError: an option out of range.

    Source: Gu et al., "A Quadratic Synchronization Rule for Distributed Deep Learning", arXiv 2310.14423.
    """

    reads_lr = True

    def __init__(
        self, alpha: float, base: int = 4, power: float = 2.0, warmup: int = 0, steps: int | None = None
    ) -> None:
        self.alpha = check_float("QSR", "alpha", alpha, 0.0)
        self.base = check_int("QSR", "base", base, 1)
        self.power = check_float("QSR", "power", power, 0.0, open_low=True)
        self.warmup = check_int("QSR", "warmup", warmup, 0)
        if steps is not None:
            steps = check_int("QSR", "steps", steps, 1)
        self.steps = steps
        self.rate = 1.0 / self.base  # while the learning rate is high

    @override
    def due(self, step: int) -> bool:
        """Return whether a sync is possible at ``step``; the engine determines the end of the round."""
        return step >= 1

    @override
    def length(self, lr: float, step: int, share: float = 1.0) -> int:
        length = self.base
        if lr > 0 and step >= self.warmup:
            ratio = self.alpha / lr
            grown = min(ratio, _FOREVER ** (1.0 / self.power)) ** self.power
            length = max(self.base, int(grown))
        if self.steps is None:
            return length
        return max(1, min(length, self.steps - step))


_FOREVER = 1e9


def _unmeasured(owner: str, when: When) -> When:
    if when.measured:
        raise RefusalError(f"{owner}(when={when!r}): must not measure; use it as Drifted(when=...)")
    if when.in_rounds:
        raise RefusalError(f"{owner}(when={when!r}): must not have rounds of variable length")
    return when


class After(When):
    """Delay a schedule: no sync in the first ``start`` steps, then ``when``, with steps counted from there.

    Args:
        start: Number of steps without a sync.
        when: The schedule to delay; its step 1 is step ``start + 1``.

    Raises:
        ValueError: ``start < 0``.
    """

    def __init__(self, start: int, when: When) -> None:
        self.start = check_int("After", "start", start, 0)
        self.when = _unmeasured("After", when)
        self.begins = self.start + when.begins
        self.ends = None
        if when.ends is not None:
            self.ends = self.start + when.ends

    @override
    def due(self, step: int) -> bool:
        return step > self.start and self.when.due(step - self.start)


class Until(When):
    """Limit a schedule to the first ``stop`` steps.

    Combine it with :class:`After` for phases: post-local SGD has one sync with ``Until(1000, Every(1))`` and one with
    ``After(1000, Every(8))``.

    Args:
        stop: Last step with a possible sync.
        when: The schedule to limit.

    Raises:
        ValueError: ``stop < 1``.
    """

    def __init__(self, stop: int, when: When) -> None:
        self.stop = check_int("Until", "stop", stop, 1)
        self.when = _unmeasured("Until", when)
        self.begins = when.begins
        self.ends = self.stop
        if when.ends is not None:
            self.ends = min(self.stop, when.ends)

    @override
    def due(self, step: int) -> bool:
        return step <= self.stop and self.when.due(step)


class Either(When):
    """Sync when at least one of two schedules is due.

    For example, ``Either(Until(1, Every(1)), Bernoulli(0.1))`` syncs at the first step and at a random tenth of the others.

    Args:
        one: A schedule.
        other: Another schedule.

    Raises:
        ValueError: a schedule that measures, or :class:`AtEnd`.
    """

    def __init__(self, one: When, other: When) -> None:
        self.one = _unmeasured("Either", one)
        self.other = _unmeasured("Either", other)
        if one.at_end or other.at_end:
            raise RefusalError("Either(AtEnd()): AtEnd has no steps to combine; use a separate sync for it")
        self.begins = min(one.begins, other.begins)
        self.ends = None
        if one.ends is not None and other.ends is not None:
            self.ends = max(one.ends, other.ends)

    @override
    def due(self, step: int) -> bool:
        return self.one.due(step) or self.other.due(step)


class AtEnd(When):
    """Sync once, after the last step of training (lo-fi, final merging)."""

    at_end = True
    rate = 0.0

    @override
    def due(self, step: int) -> bool:
        """Return ``False``: the sync is never due during training."""
        return False
