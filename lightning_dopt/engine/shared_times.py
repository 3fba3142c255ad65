"""The clocks by which a run fits its link, and the small message in which ranks share their times."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils import later
from lightning_dopt._utils.patch import patched
from lightning_dopt.comm.host import upload
from lightning_dopt.comm.travel import Travel
from lightning_dopt.comm.world import Comm, Pending
from lightning_dopt.engine.build import Builder
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.device_clock import DeviceClock

LABEL = "fit_link"
"""Name of the shared times in the ledger."""


class SharedTimes(Carried):
    """Times a rank's steps and its messages with some ``labels``, and finds the maxima over all ranks without waiting."""

    def __init__(self, builder: Builder, labels: Collection[str]) -> None:
        self.builder = builder
        self.world = builder.world
        self._device = builder.flat.lanes[0].live.device
        self._clock = DeviceClock(self._device)
        self._travel = Travel(labels)
        self._report: Pending | Callable[[], list[float]] | list[float] | None = None
        """The maxima of :meth:`_share`, the all-reduce that finds them, or their copy to the host."""
        self._report_travel = Travel({LABEL})
        self._round_trip = math.inf
        """The shortest travel of a report, which has too few bytes for the bandwidth to matter."""

    def _busy_seconds(self) -> float:
        """Read a clock that stands still while this rank waits for others."""
        world = self.world
        if world.clock is not None:
            return world.clock.now - world.clock.stall_s
        # Work that the device has only queued belongs to the time that ends here.
        self._clock.wait()
        return world.now - world.ledger.stall_s

    @property
    def _known_round_trip(self) -> float:
        clock = self.world.clock
        return self._round_trip if clock is None else clock.link.latency

    def _share(self, values: list[float]) -> None:
        with patched(self.world, travel=self._report_travel):
            self._report = self._maximum(values)

    def _maximum(self, values: list[float]) -> Pending | list[float]:
        return self.world.all_reduce_max(upload(values, torch.float32, self._device), LABEL)

    def _copy_ahead(self) -> Comm[None]:
        """Let an accelerator copy the shared times behind its present work, so that the host need not wait for later work."""
        if isinstance(self._report, Pending) and self._device.type != "cpu":
            self._report = later.copying((yield self._report))

    @override
    def wait_pending(self) -> Comm[None]:
        """Wait for the shared times, without acting on them."""
        if isinstance(self._report, Pending):
            shared: Tensor = yield self._report
            self._report = shared.tolist
        if callable(self._report):
            self._report = self._report()
            self._round_trip = min(self._round_trip, self._report_travel.take())

    @override
    def close(self) -> None:
        """Stop timing messages."""
        self._travel.take()
        self._report_travel.take()
        if self.world.travel is self._travel:
            self.world.travel = None
