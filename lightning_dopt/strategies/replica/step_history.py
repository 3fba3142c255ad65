"""Decides which batches of a module with manual optimization count as a step, although the counting optimizer took none.

Replicas may decide differently whether to step, but must count the same steps. So the rules use only what is equal on all.
"""

from __future__ import annotations

from dataclasses import dataclass

REGULAR = 2
"""A counting optimizer that steps in each of so many first batches is expected to step in all."""
PATIENCE = 8
"""Batches for which any other counting optimizer may pause before it counts as resting. A generator's pauses are shorter."""


@dataclass
class StepHistory:
    """The history of the counting optimizer, as plain data for checkpoints."""

    first_steps: int | None = 0
    """The batches so far, up to :data:`REGULAR`, if it has stepped in each of them."""
    paused: int = 0
    """The batches since its last step in which only other optimizers have stepped."""

    @property
    def is_regular(self) -> bool:
        """Whether each batch is expected to have a step."""
        return self.first_steps == REGULAR

    def stepped(self) -> None:
        """Note a batch with a step of the counting optimizer."""
        self.paused = 0
        if self.first_steps is not None:
            self.first_steps = min(self.first_steps + 1, REGULAR)

    def counts_others(self) -> bool:
        """Note a batch in which only other optimizers have stepped, and return whether it counts."""
        self._missed()
        self.paused += 1
        return self.is_regular or self.paused > PATIENCE

    def is_skip(self, has_discarded: bool) -> bool:
        """Note a batch without any step. Return whether the module has left a step out, and is not just accumulating.

        Args:
            has_discarded: Whether it has computed gradients, and cleared them again.
        """
        self._missed()
        return self.is_regular or has_discarded

    def accumulates(self) -> None:
        """Note that the module has added to the gradients of a batch without a step."""
        self.first_steps = None

    def _missed(self) -> None:
        if not self.is_regular:
            self.first_steps = None
