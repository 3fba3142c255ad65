"""Chooses how ``evaluate="auto"`` gets the model of a validation, a checkpoint or the end, so that it costs little time."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from typing_extensions import override

from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.link_fitter import LinkFitter
from lightning_dopt.sync.ladder import FRAGMENTS

SHARE = 0.05
"""A mean is cheap if it takes at most this share of the training between two means."""
FAST = 0.5
"""Seconds up to which the exact mean is always cheap."""
LONG = 10.0
"""Seconds from which no mean is cheap in a process that is about to be killed."""
SMALL = 250_000
"""Number of parameters below which the exact mean is always cheap."""
LARGE = 50_000_000
"""Number of parameters from which no mean is cheap while the link has not been timed."""
_BITS = 3.125
"""The bits of a weight in the compressed mean, with the scales of its blocks."""
_ROUNDS = 3
"""In runs of 0.7.0 and before, the exact mean is cheap unless it takes longer than so many rounds and than :data:`LONG`."""


class Mean(IntEnum):
    """The models that can stand for the replicas, from the best to the cheapest."""

    EXACT = 0
    COMPRESSED = 1
    SHARED = 2
    """The anchors. Only the end of training takes the compressed mean then."""


class MeanChoice(Carried):
    """Judges the mean against the training since the last one. All ranks have the same times, and so the same answer.

    Args:
        count: The number of trained weights.
        replicas: The number of replicas; 1 if the plan has no shared model.
        fitter: Has timed the link and the steps; ``None`` with fixed rounds.
    """

    key = "mean_choice"

    def __init__(self, count: int, replicas: int, fitter: LinkFitter | None) -> None:
        self._count = count
        self._replicas = replicas
        self._fitter = fitter
        self.last = Mean.EXACT
        """The result of the last :meth:`choose`."""
        self._last_step = 0
        self._means = 0
        """The number of steps after which a mean was needed."""
        self._is_earlier_run = False

    def choose(self, step: int, hurried: bool = False) -> Mean:
        """Return the model to take after this step; ``hurried`` says that the process is about to be killed."""
        if self._count < SMALL or self._replicas == 1:
            return Mean.EXACT
        if step != self._last_step:
            self._last_step = step
            self._means += 1
            # The average keeps a checkpoint just before a validation from deciding for it.
            self.last = self._best(step / self._means, hurried)
        return self.last

    def _best(self, steps_between: float, hurried: bool) -> Mean:
        fitter = self._fitter
        if fitter is None or not fitter.ladder.recent:
            return Mean.SHARED if self._count >= LARGE else Mean.EXACT
        # `travel` is the time of one fragment in one bit.
        bit_seconds = FRAGMENTS * min(times.travel for times in fitter.ladder.recent)
        step_seconds = min(times.step for times in fitter.ladder.recent)
        if self._is_earlier_run:
            rounds = 0.0 if hurried else _ROUNDS * FRAGMENTS * fitter.rung.interval * step_seconds
            is_costly = self.last == Mean.SHARED or 32 * bit_seconds > max(LONG, rounds)
            return Mean.SHARED if is_costly else Mean.EXACT

        allowed = SHARE * steps_between * step_seconds
        if hurried:
            allowed = min(allowed, LONG)
        if 32 * bit_seconds <= max(FAST, allowed):
            return Mean.EXACT
        if self.last == Mean.SHARED:
            # The shared model has a higher loss, so a run that went back and forth would mislead early stopping.
            allowed /= 2
        # Each replica sends this many copies. The compressed mean has every step, so it may cost that much more.
        copies = 2 * (self._replicas - 1) / self._replicas
        return Mean.COMPRESSED if _BITS * bit_seconds <= copies * allowed else Mean.SHARED

    @override
    def state_dict(self) -> dict[str, int] | None:
        if self._is_earlier_run:
            return None
        return {"last": int(self.last), "last_step": self._last_step, "means": self._means}

    @override
    def load(self, engine_state: dict[str, Any]) -> None:
        state = engine_state.get(self.key)
        self._is_earlier_run = state is None
        if state is not None:
            self.last = Mean(state["last"])
            self._last_step = state["last_step"]
            self._means = state["means"]
