"""Progress: one line about the whole run, as a bar in a terminal and at intervals in a log file."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.later import Readout
from lightning_dopt.callbacks.run_state import Traffic, last_step, ledger_of, seconds_allowed
from lightning_dopt.callbacks.status_line import StatusLine
from lightning_dopt.lightning import LightningModule, ProgressBar, Trainer
from lightning_dopt.strategies.base.losses import is_scalar, loss_name
from lightning_dopt_command.system.terminal import has_escapes
from lightning_dopt_command.units import as_clock, number

REDRAW_SECONDS = 0.2
WINDOW_SECONDS = 600.0
"""Speeds are means over about this time, so that they span whole rounds."""
_MARKS = 20
_LEAST_BAR, _LONGEST_BAR = 8, 30


@dataclass(frozen=True)
class _Mark:
    """The counters of a rank at one time."""

    time: float
    step: int
    items: int
    waited: float | None


@dataclass(frozen=True)
class _Shown:
    """The numbers of a line. The thread that prints reads nothing else."""

    first: _Mark
    now: _Mark
    last_step: int | None = None
    allowed: float | None = None
    """Seconds until ``max_time``."""
    unit: str = ""
    sent: str = ""
    loss_name: str = "loss"
    loss: float | None = None
    others: Mapping[str, float] = field(default_factory=dict)

    @property
    def seconds(self) -> float:
        return max(self.now.time - self.first.time, 1e-9)

    @property
    def left(self) -> float | None:
        """Seconds until the end."""
        steps, limits = self.now.step - self.first.step, [] if self.allowed is None else [self.allowed]
        if self.last_step is not None and steps > 0:
            limits.append(max(0, self.last_step - self.now.step) * self.seconds / steps)
        return min(limits, default=None)

    def words(self, short: bool) -> list[str]:
        """Return the entries of a line that are known, the most important first."""
        end = f"/{self.last_step}" if self.last_step is not None else ""
        words = [f"{self.now.step}{end}" if short else f"step {self.now.step}{end}"]
        if self.loss is not None:
            words.append(f"{'loss' if short else self.loss_name} {self.loss:.4g}")
        if self.unit:
            words.append(f"{number((self.now.items - self.first.items) / self.seconds, 3)} {self.unit}/s")
        if self.left is not None:
            words.append(f"{as_clock(self.left)} left")
        if self.sent:
            words.append(self.sent if short else f"{self.sent} sent")
        if self.sent and self.now.waited is not None and self.first.waited is not None:
            share = min(1.0, (self.now.waited - self.first.waited) / self.seconds)
            words.append(f"{share:.0%} wait" if short else f"{share:.0%} waiting")
        return words


class Progress(ProgressBar):
    """Shows the step of all steps, the loss, the speed, the time left, the bytes sent and the share of waiting for the link.

    .. code-block:: python

        Trainer(strategy="slow_link", callbacks=[Progress()])

    In a terminal this is a bar of one line. Elsewhere it is a line after the first step, and then one every ``every`` seconds,
    also while a step, a validation or the start takes longer than that. ``dopt fit`` uses it unless another bar is given.

    The first rank of each machine shows its own numbers, and nothing is exchanged. The loss is the last value of the logged
    metric with ``loss`` in its name, or else what ``training_step`` has returned. Metrics with ``prog_bar=True`` follow, in a
    terminal as far as they fit. Speed and waiting are means over the last ten minutes. The speed counts the first tensor of each
    batch, or its ``input_ids``: a matrix of integers as tokens, with padding; four dimensions as images; others as samples.
    A ``~`` marks the bytes of Lightning's DDP, which are those of a ring all-reduce of all gradients in every step.

    Args:
        every: Seconds between two lines outside a terminal.

    Raises:
        ValueError: ``every`` is not positive.
    """

    def __init__(self, every: float = 30.0) -> None:
        super().__init__()
        self.every = check_float("Progress", "every", every, 0.0, open_low=True)
        self.is_enabled = True
        self._ticker: threading.Thread | None = None
        self._reset()

    def _reset(self) -> None:
        self._shown: _Shown | None = None
        self._line: StatusLine | None = None
        self._marks: deque[_Mark] = deque(maxlen=_MARKS)
        self._items, self._unit = 0, ""
        self._doing = "starting", time.monotonic()
        self._printed: _Shown | None = None
        self._readout = Readout()

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_ticker": None, "_line": None, "_ended": None, "_readout": None}

    def disable(self) -> None:
        """Show nothing."""
        self.is_enabled = False

    def enable(self) -> None:
        """Show the progress again."""
        self.is_enabled = True

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Start the thread that prints, on the first rank of each machine."""
        self._trainer = trainer
        bars = [each for each in trainer.callbacks if isinstance(each, ProgressBar)]  # type: ignore[attr-defined]
        if stage != "fit" or trainer.local_rank or len(bars) > 1 or self._ticker is not None:  # the module's own bar
            return
        self._reset()
        self._prefix = f"rank {trainer.global_rank}: " if trainer.global_rank else ""
        self._line = StatusLine() if has_escapes(sys.stdout) else None
        self._ended = threading.Event()
        self._ticker = threading.Thread(target=self._tick, name="progress", daemon=True)
        self._ticker.start()

    # ------------------------------------------------------------------ measuring

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Count what the batch holds."""
        if self._ticker is None:
            return
        if not self._marks:  # a site has jumped to the step of its run by now
            self._traffic = Traffic(trainer)
            self._marks.append(self._mark(trainer))
        count, self._unit = _counted(batch)
        self._items += count
        self._doing = "in this step", time.monotonic()

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any) -> None:
        """Note the numbers of the batch."""
        if self._ticker is None or not self._marks:
            return
        metrics = trainer.callback_metrics
        name = loss_name(metrics, validation=False)
        value: Any
        if name is not None:
            value, factor = metrics[name], 1
        else:
            value = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
            factor = trainer.accumulate_grad_batches  # Lightning has divided it
        # Only the first line and the last are worth a wait for the device.
        waits = self._shown is None or trainer.global_step == last_step(trainer)
        numbers = self._read({"": value} | _others(trainer, name), waits)
        loss = factor * numbers.pop("") if "" in numbers else None
        now = self._mark(trainer)
        self._shown = _Shown(
            self._marks[0], now, last_step(trainer), seconds_allowed(trainer), self._unit,
            self._traffic.text(trainer), name or "loss", loss, numbers,
        )  # fmt: skip
        if now.time - self._marks[-1].time > WINDOW_SECONDS / _MARKS:
            self._marks.append(now)
        if self._printed is None and now.step > self._marks[0].step:
            self._show()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note what the rank is doing."""
        doing = "validating before training" if trainer.sanity_checking else "validating"
        self._doing = doing, time.monotonic()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the results."""
        if self._ticker is not None and self._shown is not None:
            others = self._read(_others(trainer, self._shown.loss_name), waits=True)
            self._shown = replace(self._shown, others=others, sent=self._traffic.text(trainer))
        self._doing = "in this step", time.monotonic()

    def _read(self, values: Mapping[str, Any], waits: bool) -> dict[str, float]:
        return self._readout.update({name: value for name, value in values.items() if is_scalar(value)}, waits)

    def _mark(self, trainer: Trainer) -> _Mark:
        waited = None if (ledger := ledger_of(trainer)) is None else ledger.stall_s
        return _Mark(time.monotonic(), trainer.global_step, self._items, waited)

    # ------------------------------------------------------------------ printing

    def _tick(self) -> None:
        while not self._ended.wait(self.every if self._line is None else REDRAW_SECONDS):
            self._show()

    def _show(self, ends: bool = False) -> None:
        shown, (doing, since) = self._shown, self._doing
        seconds = time.monotonic() - since
        if shown is not None and shown.now.step >= (shown.last_step or sys.maxsize) and doing != "validating":
            doing = "finishing"
        patience = self.every / 2 if self._line is None else 3.0
        busy = [f"{doing} for {as_clock(seconds)}"] if seconds >= patience and not ends else []
        if not self.is_enabled or (shown is None and not busy):
            return
        if self._line is None and shown is self._printed and not busy:  # it would repeat the last line
            return
        self._printed = shown
        with contextlib.suppress(OSError, ValueError):  # a closed terminal must not end the run
            if self._line is not None:
                self._line.draw(_bar(shown, busy, self._line.width) if shown is not None else busy[0])
            else:
                words = [*shown.words(short=False), *_named(shown.others)] if shown is not None else []
                sys.stdout.write(f"{self._prefix}{' | '.join([*words, *busy])}\n")
                sys.stdout.flush()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Show the last step."""
        self._end()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Show the last step."""
        self._end()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stop, if there was nothing to train."""
        self._end()

    def _end(self) -> None:
        ticker, self._ticker = self._ticker, None
        if ticker is None:
            return
        self._ended.set()
        ticker.join()
        self._show(ends=True)
        if self._line is not None:
            with contextlib.suppress(OSError, ValueError):
                self._line.close()


def _others(trainer: Trainer, loss: str | None) -> dict[str, Any]:
    """Return the validation loss, and the module's other metrics for the progress bar."""
    metrics = trainer.callback_metrics
    names = [loss_name(metrics, validation=True), *trainer.progress_bar_metrics]
    own = [name for name in names if name and not name.startswith(("comm/", "consensus/"))]
    return {name: metrics.get(name) for name in own if name not in (loss, f"{loss}_step")}


def _named(metrics: Mapping[str, float]) -> list[str]:
    return [f"{name} {value:.4g}" for name, value in metrics.items()]


def _bar(shown: _Shown, busy: list[str], width: int) -> str:
    """Return a line of at most ``width`` characters. The bar takes the room that the numbers leave."""
    step, *words = shown.words(short=True)
    words[1:2] = busy or words[1:2]  # in the place of the speed
    for more in _named(shown.others):
        if len("  ".join([step, *words, more])) + 1 + _LEAST_BAR <= width:
            words.append(more)
    while words and len("  ".join([step, *words])) > width:
        words.pop()
    room = min(_LONGEST_BAR, width - len("  ".join([step, *words])) - 1)
    if shown.last_step is not None and room > 2:
        full = min(room, room * shown.now.step // shown.last_step)
        done, rest = "█░" if "utf" in (sys.stdout.encoding or "").lower() else "#-"
        step = f"{done * full}{rest * (room - full)} {step}"
    return "  ".join([step, *words])


def _counted(batch: Any) -> tuple[int, str]:
    """Return how many tokens, images or samples a batch has, and which of them; no unit if it has no tensor."""
    if isinstance(batch, Tensor) and batch.dim():
        if batch.dim() == 2 and not batch.is_floating_point():
            return batch.numel(), "tokens"
        return len(batch), "images" if batch.dim() == 4 else "samples"
    if isinstance(batch, Mapping):
        batch = [batch.get("input_ids"), *batch.values()]
    parts = map(_counted, batch) if isinstance(batch, list | tuple) else iter(())
    return next((part for part in parts if part[1]), (0, ""))
