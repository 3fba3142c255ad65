"""Acts on numbers from a device before they matter, and at a moment when the device has other work."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils import later
from lightning_dopt.engine.carried import Carried


class Findings(Carried):
    """Numbers on the host are acted on at once.

    Those of an accelerator are copied behind its present work, and read after the next forward pass has been queued. That is
    before gradients are sent or weights updated, so it is sooner than :func:`lightning_dopt._utils.later.read` would be.
    """

    def __init__(self) -> None:
        self._pending: list[tuple[int, Callable[[], list[float]], later.Act]] = []

    def note(self, numbers: Tensor, act: later.Act, step: int) -> None:
        """Call a function with some numbers, in the optimizer step ``step`` at the latest."""
        if numbers.is_cpu:
            act(numbers.view(-1).tolist())
        elif not numbers.is_meta:
            self._pending.append((step, later.copying(numbers.view(-1)), act))

    def act(self, step: float = math.inf) -> None:
        """Act on all that is due by a step."""
        due = [finding for finding in self._pending if finding[0] <= step]
        self._pending = [finding for finding in self._pending if finding[0] > step]
        for _, copied, act in due:
            act(copied())

    @override
    def save(self, engine_state: dict[str, Any]) -> None:
        self.act()

    @override
    def load(self, engine_state: dict[str, Any]) -> None:
        self._pending = []
