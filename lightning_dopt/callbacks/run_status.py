"""RunStatus: lets ``dopt status`` and ``dopt watch`` follow a run with fixed ranks."""

from __future__ import annotations

import secrets
import socket
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from torch import Tensor

from lightning_dopt.callbacks.differential_privacy import DifferentialPrivacy
from lightning_dopt.callbacks.readings_file import Courier
from lightning_dopt.callbacks.run_state import Traffic, has_whole_model, last_step, ledger_of
from lightning_dopt.comm.contributors import default_store
from lightning_dopt.engine.link_fitter import LinkFitter
from lightning_dopt.lightning import Callback, LightningModule
from lightning_dopt.strategies.base.losses import validation_accuracy, validation_loss
from lightning_dopt.strategies.link import has_other_machines, link_of
from lightning_dopt.strategies.machine.batches import length_of
from lightning_dopt.strategies.machine.features.reporter import devices_in_words
from lightning_dopt.sync.schedules import Every
from lightning_dopt_command import readings

_KEY = "lightning_dopt.run_status"
"""Entry of a checkpoint. With a ``state_dict`` a Trainer without this callback would warn when it resumes."""
_UPDATE_SECONDS = 1.0
"""Least time between two reads of the loss, which wait for the device."""


class RunStatus(Callback):
    """Writes ``readings.jsonl`` into the logger's folder, which ``dopt status`` and ``dopt watch`` read.

    .. code-block:: python

        Trainer(strategy="gossip", callbacks=[RunStatus()])

    The first rank of each machine reports its speed, losses, waiting time and bytes every five seconds. A thread passes them
    to rank 0, so that no step waits for them. This works with every strategy, and needs a logger with a local folder.

    ``dopt fit`` adds this callback. A hosted run and one at a bucket need none, since their machines report to the store.
    With ``DifferentialPrivacy`` it reports neither the training loss nor the number of samples, which have no noise.
    """

    _last: readings.Reading | None = None
    _loss: Tensor | float

    def __init__(self) -> None:
        self.run = secrets.token_hex(4)
        """A random word for the run, which it keeps when it is resumed."""
        self._courier: Courier | None = None

    def __getstate__(self) -> dict[str, Any]:
        return {"run": self.run, "_courier": None}

    def on_save_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Save the word of the run."""
        checkpoint[_KEY] = self.run

    def on_load_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Continue the run of a checkpoint."""
        self.run = checkpoint.get(_KEY, self.run)

    def on_train_batch_start(self, trainer: Any, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Begin to report at the first batch, when the module and the strategy have prepared everything."""
        if self._courier is None and not trainer.local_rank and self._has_reader(trainer):
            self._start(trainer)

    def _has_reader(self, trainer: Any) -> bool:
        return bool(trainer.loggers) and not has_other_machines(trainer)

    def on_train_batch_end(self, trainer: Any, pl_module: LightningModule, outputs: Any, batch: Any, *_: Any) -> None:
        """Count the batch."""
        if self._courier is None:
            return
        if not _is_private(trainer):
            self._count(trainer, outputs, batch)
        if time.monotonic() - self._updated >= _UPDATE_SECONDS:
            self._update(trainer)

    def _count(self, trainer: Any, outputs: Any, batch: Any) -> None:
        self._samples += length_of(batch) * trainer.num_devices
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if isinstance(loss, Tensor) and loss.numel() == 1:
            self._loss = self._loss + loss.detach().float() * trainer.accumulate_grad_batches  # Lightning has divided
            self._batches += 1

    def on_validation_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Report the loss."""
        self._update(trainer)

    def on_train_epoch_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Read the rounds, which the strategy no longer has at the end of a fit."""
        self._update(trainer)

    def on_fit_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Report the end."""
        self._update(trainer)
        courier, self._courier = self._courier, None
        if courier is not None:
            self._last = courier.reading
            is_early = trainer.should_stop and trainer.global_step != last_step(trainer)
            courier.end(readings.STOPPED if is_early else readings.FINISHED, has_failed=False)

    def on_exception(self, trainer: Any, pl_module: LightningModule, exception: BaseException) -> None:
        """Report the end, without a read from the device, which may have failed."""
        courier, self._courier = self._courier, None
        if courier is not None:
            courier.reading = replace(courier.reading, step=trainer.global_step)
            courier.end(readings.STOPPED, has_failed=True)

    def _start(self, trainer: Any) -> None:
        self._began = self._updated = time.monotonic()
        self._samples = self._batches = 0
        self._loss = 0.0
        self._losses = readings.LossSum()
        self._traffic = Traffic(trainer)
        self._link_mark = 0, 0, 0
        self._before = self._totals(trainer)
        ledger = ledger_of(trainer)
        if not trainer.global_step:
            self._before["sent"] = 0
        elif ledger is not None and ledger.outside is not None:  # this process has sent these while it started
            self._before["sent"] -= ledger.outside.bytes - ledger.outside.before
        node = trainer.global_rank // trainer.num_devices
        first = readings.Reading(
            machine=f"node {node} ({socket.gethostname()})",
            start=secrets.token_hex(4),
            run=self.run,
            device=devices_in_words(trainer.strategy.root_device, trainer.num_devices),
            step=trainer.global_step,
            last_step=last_step(trainer),
        )
        self._courier = self._make_courier(trainer, _with_validation(first, trainer), node)

    def _make_courier(self, trainer: Any, first: readings.Reading, node: int) -> Courier:
        store = default_store() if trainer.num_nodes > 1 else None
        return Courier(first, store, node, trainer.num_nodes, _file(trainer))

    def _update(self, trainer: Any) -> None:
        if self._courier is None:
            return
        self._losses.add(float(self._loss), self._batches)
        self._loss, self._batches = 0.0, 0
        self._updated = time.monotonic()
        counts = {name: total - self._before.get(name, 0) for name, total in self._totals(trainer).items()}
        # Where a model is split, several ranks may work on the same samples.
        if has_whole_model(trainer) and not _is_private(trainer):
            counts["samples"] = self._samples
        self._courier.reading = replace(
            _with_validation(self._courier.reading, trainer),
            step=trainer.global_step,
            last_step=last_step(trainer),
            seconds=self._updated - self._began,
            **counts,
            **self._losses.fields,
            **self._rounds(trainer),
        )

    def _totals(self, trainer: Any) -> dict[str, Any]:
        """Return the counters that include the run before a resume."""
        ledger = ledger_of(trainer)
        if ledger is None:
            return {}
        sent, ddp_sent = self._traffic.counts(trainer)
        totals = {"sent": sent, "ddp_sent": ddp_sent, "waited": ledger.stall_s}
        return {name: total for name, total in totals.items() if total is not None}

    def _rounds(self, trainer: Any) -> dict[str, Any]:
        link = link_of(trainer)
        if link is None or link.engine is None or trainer.world_size == 1:
            return {}
        fitter = link.engine.fitter
        if fitter is None:
            schedules = [sync.when for sync in link.engine.plan if sync.what.slot == "parameters"]
            return {"sync_every": max((when.n for when in schedules if type(when) is Every), default=None)}
        found: dict[str, Any] = {name: fitter.rung.options[name] for name in ("sync_every", "bits")}
        # With several devices, some of a rank's bytes stay within the machine.
        if trainer.num_devices == 1 and (mbit := self._link_speed(fitter)):
            found["mbit"] = mbit
        return found

    def _link_speed(self, fitter: LinkFitter) -> float | None:
        """Return the Mbit/s at which the messages since the last call have travelled, if they had equal bits."""
        payload = sum(fitter.world.ledger.entry(label).bytes for label in {each.label for each in fitter.runners})
        sent_before, payload_before, bits = self._link_mark
        # Fragments differ in size.
        if bits == fitter.rung.bits and fitter.fragments_sent - sent_before < len(fitter.runners):
            return None
        self._link_mark = fitter.fragments_sent, payload, fitter.rung.bits
        if bits != fitter.rung.bits or not fitter.ladder.recent:
            return None
        seconds = bits * median(sample.travel for sample in fitter.ladder.recent)
        return 8e-6 * (payload - payload_before) / (fitter.fragments_sent - sent_before) / seconds


def last_reading(trainer: Any) -> readings.Reading | None:
    """Return the reading with which this machine has ended a fit with fixed ranks."""
    return next((each._last for each in trainer.callbacks if isinstance(each, RunStatus)), None)


def _with_validation(reading: readings.Reading, trainer: Any) -> readings.Reading:
    """Add the last validation if it is new. Some modules validate by themselves, before and after training."""
    loss = validation_loss(trainer.callback_metrics)
    if loss is None or loss == reading.val_loss:
        return reading
    accuracy = validation_accuracy(trainer.callback_metrics)
    return replace(reading, val_loss=loss, val_accuracy=accuracy, val_step=trainer.global_step)


def _file(trainer: Any) -> Path | None:
    if not trainer.is_global_zero:
        return None
    for logger in trainer.loggers:
        if isinstance(logger.log_dir, str | Path) and "://" not in str(logger.log_dir):
            return Path(logger.log_dir, readings.FILE).absolute()
    return None


def _is_private(trainer: Any) -> bool:
    return any(isinstance(callback, DifferentialPrivacy) for callback in trainer.callbacks)
