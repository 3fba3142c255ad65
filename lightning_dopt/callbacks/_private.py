"""Private names of Lightning that the progress and the logged time need. If a name disappears, a safe default replaces it."""

from __future__ import annotations

from typing import Any


def logged_step(trainer: Any) -> int:
    """Return the step under which Lightning logs now. With several optimizers it is not ``global_step``."""
    return int(getattr(trainer.fit_loop.epoch_loop, "_batches_that_stepped", trainer.global_step))


def has_comm_hook(strategy: Any) -> bool:
    """Check whether a ``DDPStrategy`` sends something else than the plain gradients."""
    return getattr(strategy, "_ddp_comm_hook", True) is not None
