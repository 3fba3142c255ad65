"""Private names of Lightning that the progress needs. If a name disappears, a safe default replaces it."""

from __future__ import annotations

from typing import Any


def has_comm_hook(strategy: Any) -> bool:
    """Check whether a ``DDPStrategy`` sends something else than the plain gradients."""
    return getattr(strategy, "_ddp_comm_hook", True) is not None
