"""The waiting of a rank under torch's engine, which does not tell how long its messages take."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from lightning_dopt.comm.ledger import Ledger

_LABEL = "activations"


class Gaps:
    """Counts the time between the computations of a step as waiting.

    Args:
        ledger: That of this rank.
        device: That of its stages. A GPU waits while the process runs ahead, so its own events tell the time.
    """

    def __init__(self, ledger: Ledger, device: torch.device) -> None:
        self._ledger = ledger
        self._device = device
        self._began: Any = None

    @contextmanager
    def step(self) -> Iterator[None]:
        """Count the time of the block, except for that within :meth:`computing`."""
        self._began = self._now()
        yield
        self._end_gap()

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Leave the time of the block out."""
        self._end_gap()
        yield
        self._began = self._now()

    def _end_gap(self) -> None:
        if self._device.type == "cuda":
            self._ledger.stalled_between(_LABEL, self._began, self._now())
        else:
            self._ledger.stalled(_LABEL, self._now() - self._began)

    def _now(self) -> Any:
        if self._device.type != "cuda":
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self._device))
        return event
