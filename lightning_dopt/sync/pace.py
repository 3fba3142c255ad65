"""Number of local steps of ranks with different speeds."""

from __future__ import annotations

from collections.abc import Sequence
from math import floor

from lightning_dopt._utils.checks import check_flag, check_int
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError

__all__ = ["ROUNDING", "LocalSteps", "Turns"]

ROUNDING = 1e-6  # speeds are measured: an H that misses an integer by rounding is that integer


class LocalSteps(Part):
    """Number of local steps per round: the same for all ranks, or by speed (dynamic local updates, DyLU).

    ``H_i = max(1, floor(v_i / max_j v_j * H))`` with speeds ``v`` in steps per second, so that rounds take about the
    same time on all ranks.

    Args:
        steps: ``H``, the number of steps of the fastest rank.
        dynamic: Whether ``H_i`` depends on the speed measured in the last round of the rank; otherwise it is ``H``.
        speeds: Initial speeds in steps per second, one per rank, used until they are measured. ``None``: first rounds
            have ``H`` steps.

    Raises:
        ValueError: ``steps < 1``, speeds that are not positive, or speeds without ``dynamic``.

    Source: Liu et al., "Asynchronous Local-SGD Training for Language Modeling", arXiv 2401.09135.
    """

    def __init__(self, steps: int, dynamic: bool = False, speeds: Sequence[float] | None = None) -> None:
        self.steps = check_int("LocalSteps", "steps", steps, 1)
        self.dynamic = check_flag("LocalSteps", "dynamic", dynamic)
        self.speeds: list[float] | None = None
        if speeds is None:
            return
        self.speeds = [float(speed) for speed in speeds]
        if not dynamic:
            raise RefusalError(f"LocalSteps(speeds={speeds!r}): has no effect without dynamic=True")
        if not (self.speeds and min(self.speeds) > 0.0):
            raise RefusalError(f"LocalSteps(speeds={speeds!r}): must be positive numbers, one per rank")

    def of(self, speed: float, fastest: float) -> int:
        """Return ``H_i`` of a rank with ``speed``, if the fastest rank has ``fastest``."""
        if not self.dynamic:
            return self.steps
        return max(1, floor(speed / fastest * self.steps + ROUNDING))


class Turns:
    """Selects the steps that a slow rank takes: all steps with communication, and an even selection of the others.

    Rounds have ``steps`` steps. The number of steps with communication is taken from the previous round. The first
    round assumes one, the last step.

    Args:
        steps: Length of a round.
    """

    def __init__(self, steps: int) -> None:
        self.steps = steps
        self._expected = 1
        """Steps with communication that this round is expected to have."""
        self._communicated = 0
        """Steps of this round so far with communication."""
        self._local = 0
        """Steps of this round so far without communication, whether taken or skipped."""
        self._last_step = -1
        self._last_result = True

    def takes(self, step: int, share: int, communicates: bool) -> bool:
        """Return whether the rank takes optimizer step ``step``. Call it for each step in order.

        Args:
            step: Number of the step, from 1.
            share: Number of steps per round that the rank takes.
            communicates: Whether ranks communicate at this step.
        """
        if step == self._last_step:
            return self._last_result
        begins_round = (step - 1) % self.steps == 0
        if begins_round:
            self._expected = self._communicated if step > self.steps else 1
            self._communicated = 0
            self._local = 0
        self._last_step = step
        self._last_result = communicates or self._takes_local(share)
        if communicates:
            self._communicated += 1
        else:
            self._local += 1
        return self._last_result

    def _takes_local(self, share: int) -> bool:
        available = self.steps - self._expected
        wanted = max(0, share - self._expected)
        # This round has fewer steps with communication than the previous one.
        if self._local >= available:
            return share == self.steps
        # Spread the wanted steps evenly: take one whenever their quota reaches the next whole number.
        quota_before = self._local * wanted // available
        quota_after = (self._local + 1) * wanted // available
        return quota_after > quota_before

    def state_dict(self) -> dict[str, int]:
        """Return the position within the round."""
        return {"communicates": self._expected, "heard": self._communicated, "free": self._local}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the position within the round."""
        self._expected = state["communicates"]
        self._communicated = state["heard"]
        self._local = state["free"]
        self._last_step = -1
