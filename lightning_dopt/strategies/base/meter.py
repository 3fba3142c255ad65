"""Log the communication of a rank, and measure computing for the virtual clock of ``link=``."""

from __future__ import annotations

import time
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from lightning_dopt._utils.checks import check_float
from lightning_dopt.comm import Link
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.world import World
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.base import log_rows

_DETAILS = ("comm/bytes/", "comm/bytes_per_step", "comm/overhead_bytes")


class Meter:
    """Measures and logs one fit of one rank.

    Args:
        trainer: Trainer of the fit.
        world: Has the ledger and the virtual clock.
        step_seconds: Virtual seconds of computing per optimizer step, added when its gradients are complete, as in
            :class:`Simulation`; ``None`` takes the wall time between messages, without waiting.
    """

    def __init__(self, trainer: Any, world: World, step_seconds: float | None = None) -> None:
        self.trainer = trainer
        self.world = world
        self.step_seconds = step_seconds
        self._last: tuple[float, float] | None = None
        self._step_is_on_clock = False
        self._has_unlogged_step = False
        """Whether a step has been taken since the numbers were last logged."""

    def computed(self) -> None:
        """Add the computing since the last call to the clock, unless steps have a given length."""
        if self.world.clock is None or self.step_seconds is not None:
            return
        now = time.perf_counter()
        stalled = self.world.ledger.stall_s
        if self._last is not None:
            began, stalled_before = self._last
            # Waits for the real network do not count; the clock adds those of the virtual link.
            self.world.clock.compute(max(0.0, now - began - (stalled - stalled_before)))
        self._last = (now, stalled)

    def computed_gradients(self) -> None:
        """Advance the clock when the gradients of a step are complete. A step of given length is added here, once."""
        self.computed()
        if self.world.clock is not None and self.step_seconds is not None and not self._step_is_on_clock:
            self.world.clock.compute(self.step_seconds)
            self._step_is_on_clock = True

    def stepped(self) -> None:
        """Count a step as complete, with its communication."""
        self._step_is_on_clock = False
        self._has_unlogged_step = True

    def log_if_due(self, engine: Engine, distance: float | None) -> None:
        """Call :meth:`log` after each new step that Lightning logs, and at the end of an epoch or of training."""
        if self.due(engine):
            self.log(self.trainer.lightning_module, engine, distance)

    def due(self, engine: Engine) -> bool:
        """Whether :meth:`log_if_due` has something to do after this batch."""
        if not self._has_unlogged_step:
            return False
        trainer = self.trainer
        due = engine.step % max(1, trainer.log_every_n_steps) == 0
        return due or trainer.is_last_batch or 0 < trainer.max_steps <= trainer.global_step

    def log(self, module: LightningModule, engine: Engine, distance: float | None) -> None:
        """Log the counts so far."""
        self._has_unlogged_step = False
        log_ledger(module, self.world.ledger, engine.step, self._further_numbers(engine, distance))

    def numbers(self, engine: Engine) -> dict[str, float]:
        """Return the counts so far, by the names of their metrics."""
        return self._further_numbers(engine, None) | _of_ledger(self.world.ledger, engine.step)

    def _further_numbers(self, engine: Engine, distance: float | None) -> dict[str, float]:
        # A sync has its column before its first message.
        numbers = {f"comm/bytes/{runner.label}": 0.0 for runner in engine.all_runners}
        if distance is not None:
            numbers["consensus/distance"] = distance
        if self.world.links is not None:
            numbers |= {"comm/lost_peers": len(self.world.lost), "comm/skipped": self.world.ledger.skipped}
        if self.world.leave_out is not None:
            numbers["comm/late"] = self.world.leave_out.missed
        if engine.fitter is not None:
            numbers |= {f"comm/{name}": engine.fitter.rung.options[name] for name in ("sync_every", "bits")}
        if (clock := self.world.clock) is not None:
            numbers |= {"comm/link_s": clock.now, "comm/link_stall_s": clock.stall_s}
        return numbers


def check_step_seconds(owner: str, seconds: float | None, link: Link | None) -> float | None:
    """Return the option ``link_step_seconds`` if it can be used.

    Raises:
        ValueError: the option is negative, or given without a link.
    """
    if seconds is None:
        return None
    if link is None:
        raise RefusalError(f"{owner}(link_step_seconds={seconds!r}): sets a clock that only link=Link(...) starts")
    return check_float(owner, "link_step_seconds", seconds, 0.0)


def log_ledger(
    module: LightningModule, ledger: Ledger, steps: int, further: Mapping[str, float] = MappingProxyType({})
) -> None:
    """Log the counts of a ledger after ``steps`` steps, with further numbers. The progress bar gets the payload."""
    if log_rows.rows_of(module) is None:
        return
    numbers = {**further, **_of_ledger(ledger, steps)}
    if steps % max(1, getattr(module.trainer, "log_every_n_steps", 1)):
        # Some strategies come here in every step, and self.log is slow.
        details = {name: numbers.pop(name) for name in list(numbers) if name.startswith(_DETAILS)}
        log_rows.note(module, details)
    log_rows.log(module, numbers, on_step=True, on_epoch=False)
    log_rows.log_as_lightning(
        module, "comm/MB", ledger.bytes / 1e6, prog_bar=True, logger=False, on_step=True, on_epoch=False
    )


def _of_ledger(ledger: Ledger, steps: int) -> dict[str, float]:
    numbers = {
        "comm/bytes": ledger.bytes,
        "comm/total_bytes": ledger.total,
        "comm/stall_s": ledger.stall_s,
        "comm/bytes_per_step": ledger.bytes / max(1, steps),
        "comm/overhead_bytes": ledger.overhead,
    }
    return numbers | {f"comm/bytes/{label}": entry.bytes for label, entry in ledger.entries.items() if entry.bytes}
