"""Names for the phases of a round in the traces of ``torch.profiler``."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.profiler import record_function

_NO_RANGE = nullcontext()


def phase(name: str) -> AbstractContextManager[Any]:
    """Return a context that a profile shows as ``dopt::<name>``.

    Do not yield or await inside it: simulated ranks and tasks share a thread, so their ranges would overlap.
    """
    # A range costs some microseconds even without a profiler, and some plans communicate in every step.
    if not torch.autograd.profiler._is_profiler_enabled:
        return _NO_RANGE
    return record_function(f"dopt::{name}")
