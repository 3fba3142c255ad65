"""The last lines of ``dopt fit``: how the run has ended, where its checkpoint is, and what to type next."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lightning_dopt._utils.patch import patch
from lightning_dopt.callbacks import RestartPoints
from lightning_dopt.callbacks.run_state import Traffic, last_step, seconds_allowed
from lightning_dopt.callbacks.run_status import last_reading
from lightning_dopt.checkpoints.rank_files import mark_unfinished
from lightning_dopt.cli.hints import is_of_recipe
from lightning_dopt.cli.run_log import RunLog
from lightning_dopt.lightning import (
    Callback,
    EarlyStopping,
    LightningModule,
    ModelCheckpoint,
    SIGTERMException,
    rank_zero_info,
)
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.link import LinkRounds, link_of
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt_command import atomic, overview
from lightning_dopt_command.store import places
from lightning_dopt_command.system import terminal
from lightning_dopt_command.units import as_clock

_SECRET = re.compile(r"secret|password|(access|account|api|sas)_key|[._]token\b|://[^/\s]*@", re.IGNORECASE)
"""A command line with such a word is not repeated in a log."""


@dataclass(frozen=True)
class _Saved:
    path: str
    step: int | None = None
    resumes: bool = True
    alone: bool = False
    """Whether this rank has written it by itself, after the loss of the other machines."""


class Outcome(Callback):
    """Prints the last lines of a fit, on the first rank of each machine.

    Args:
        log: Has the time and the last validation.
        command: The words of the command line; ``None`` if they are not known.
        ckpt_path: What the run was told to resume from.
    """

    def __init__(self, log: RunLog, command: Sequence[str] | None, ckpt_path: object) -> None:
        self._log, self._command, self._wants_last = log, command, ckpt_path == "last"
        self._saved: _Saved | None = None
        self._first_step: int | None = None
        """``None`` until training begins in this process."""
        self._told = False
        self._link: LinkRounds | None = None

    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Note the checkpoints of all callbacks from now on; no hook is told their paths."""
        self._first_step = trainer.global_step
        self._traffic = Traffic(trainer)
        self._link = link_of(trainer)
        _note_logs(trainer)
        if trainer.global_step and trainer.ckpt_path:
            self._saved = _Saved(str(trainer.ckpt_path), trainer.global_step)
        elif self._wants_last and not trainer.global_step and _url(trainer) is None:
            rank_zero_info("No checkpoint to resume from: starting at step 0")
        usual = trainer.save_checkpoint

        def save_checkpoint(filepath: Any, weights_only: bool | None = None, *args: Any, **kwargs: Any) -> None:
            usual(filepath, bool(weights_only), *args, **kwargs)
            failed = getattr(trainer.strategy, "interrupted", False)  # then an earlier, complete one may have stayed
            if not weights_only or self._saved is None or not self._saved.resumes:
                self._saved = _Saved(str(filepath), None if failed else trainer.global_step, not weights_only)

        self._undo = patch(trainer, save_checkpoint=save_checkpoint)

    def on_save_checkpoint(self, trainer: Any, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Let ``dopt export`` tell an unfinished run also under Lightning's own strategies."""
        mark_unfinished(checkpoint, pl_module)

    def on_train_end(self, trainer: Any, pl_module: LightningModule) -> None:
        """Save a recipe's model if its run has ended before the first validation, which Lightning's callback waits for."""
        saver = trainer.checkpoint_callback
        waits = type(saver) is ModelCheckpoint and saver.save_top_k != 0
        has_saved = self._saved is not None and self._saved.step != self._first_step
        if is_of_recipe(pl_module) and waits and not has_saved and not trainer.fast_dev_run:
            trainer.save_checkpoint(os.path.join(saver.dirpath, f"step={trainer.global_step}.ckpt"))

    def teardown(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        """Print how a fit without an error has ended. With spawned ranks only they know."""
        step = trainer.global_step
        trained = self._first_step is not None and step > self._first_step
        if self._saved is None and trainer.ckpt_path:
            self._saved = _Saved(str(trainer.ckpt_path), step)
        next_steps = {"export": self._export(trainer)}
        if not trainer.should_stop or step == last_step(trainer, self._link):
            finished = f"Finished at step {step}, after {as_clock(self._log.elapsed)}"
            head = finished if trained else f"Nothing left to train at step {step}"
            if step and not trained:
                next_steps["extend"] = self._resume(trainer, *_twice_as_long(trainer))
        elif seconds_allowed(trainer) == 0:  # Lightning counts this time over resumed runs
            head = f"Stopped by max_time {self._position(trainer)}"
            next_steps["resume"] = self._resume(trainer, "--trainer.max_time", "null")
        else:
            head = f"Stopped {'by EarlyStopping' if _lost_patience(trainer) else 'early'} {self._position(trainer)}"
        self._print(trainer, head, next_steps)

    def interrupted(self, trainer: Any, error: BaseException) -> None:
        """Print how a signal or an error has ended training, after the strategy has saved."""
        by_keyboard = isinstance(error, KeyboardInterrupt) or isinstance(error.__context__, KeyboardInterrupt)
        if self._first_step is None or self._told:
            return
        if isinstance(error, SIGTERMException) or by_keyboard:
            how = f"Stopped by {'Ctrl-C' if by_keyboard else 'SIGTERM'}"
        elif trainer.global_step > self._first_step:
            how = f"Failed with {type(error).__name__}"
        else:
            self._undo()
            return
        self._print(trainer, f"{how} {self._position(trainer)}", {"resume": self._resume(trainer)})

    def _position(self, trainer: Any) -> str:
        end = last_step(trainer, self._link)
        return f"at step {trainer.global_step}{f' of {end}' if end else ''}, after {as_clock(self._log.elapsed)}"

    def _print(self, trainer: Any, head: str, next_steps: dict[str, str]) -> None:
        self._told = True
        if self._first_step is not None:
            self._undo()
        if trainer.local_rank:
            return
        sent = self._traffic.summary(trainer) if self._first_step is not None else ""
        rows = self._validation(trainer) | {"sent": sent}
        if sent:
            rows["link"] = self._link_in_words(trainer)
        rows |= {"checkpoint": self._checkpoint(trainer), **next_steps}
        width = max(map(len, rows)) + 2
        lines = [head, *(f"  {name:<{width}}{text}" for name, text in rows.items() if text)]
        with contextlib.suppress(OSError):  # a closed terminal must not change the exit status
            print("\n".join(lines) + "\n", end="", flush=True)

    def _link_in_words(self, trainer: Any) -> str:
        reading = last_reading(trainer)
        if self._link is not None and self._link.reporter is not None:
            reading = self._link.reporter.last
        if reading is None or reading.mbit is None:
            return ""
        text = overview.wording.link_speed(reading.mbit)
        if reading.round_trip is not None:
            text += f", round trip {overview.wording.milliseconds(reading.round_trip)}"
        return text

    def _validation(self, trainer: Any) -> dict[str, str]:
        last = self._log.validation
        if last is None:
            return {}
        rows = {}
        for name, value in {last["name"]: last["value"], **last.get("accuracies", {})}.items():
            if value is None:
                continue
            rows[name] = f"{value:.4g}{_unless_now(trainer, last['step'])}"
            untrained = self._log.untrained.get(name)
            if untrained is not None and last["step"]:
                rows[name] = f"{untrained:.4g} -> {rows[name]}"
        return rows

    def _newest(self, trainer: Any) -> _Saved | None:
        points = [each.path for each in trainer.callbacks if isinstance(each, RestartPoints)]
        if points and (self._saved is None or self._saved.step != trainer.global_step):
            written = "://" in points[0] or os.path.exists(points[0])
            return _Saved(points[0]) if written else self._saved
        rescued = trainer.strategy._checkpoints.rescued if isinstance(trainer.strategy, ReplicaStrategy) else None
        if self._saved is None and rescued is not None:
            return _Saved(rescued, alone=True)
        return self._saved

    def _checkpoint(self, trainer: Any) -> str:
        saved = self._newest(trainer)
        if saved is None:
            return "none was written"
        where = " on the machine of rank 0" if trainer.global_rank and not saved.alone else ""
        if saved.alone:
            where = f", with the replica of rank {trainer.global_rank} alone"
        return (
            f"{_short(saved.path)}{where}{_unless_now(trainer, saved.step)}{'' if saved.resumes else ', weights only'}"
        )

    def _export(self, trainer: Any) -> str:
        saved = self._newest(trainer)
        if trainer.global_rank and _url(trainer) is None:  # only the machine of rank 0 has the main file
            return ""
        source = _url(trainer) or (saved and _short(saved.path))
        return terminal.join(["dopt", "export", source, "my_model"]) if source and not trainer.fast_dev_run else ""

    def _resume(self, trainer: Any, *more: str) -> str:
        saved, options = self._newest(trainer), list(more)
        if saved is not None and saved.resumes:
            is_last = self._wants_last and (saved.alone or Path(saved.path).name.startswith("last"))
            options += [] if is_last else ["--ckpt_path", _short(saved.path)]
        elif _url(trainer) is None:  # a site needs no checkpoint to join again
            return ""
        has_launcher = "TORCHELASTIC_RUN_ID" in os.environ or launcher.is_launched()
        if self._command is None or has_launcher or _SECRET.search(" ".join(self._command)):
            return f"the same command, with {terminal.join(options)}" if options else "the same command"
        words = _without_ckpt_path(self._command) if "--ckpt_path" in options else self._command
        where = "   # on every machine, started as before" if trainer.num_nodes > 1 else ""
        return terminal.join([*words, *options]) + where


def _twice_as_long(trainer: Any) -> list[str]:
    """Return options that double each limit of a finished run."""
    options = []
    for name, reached in (("max_epochs", trainer.current_epoch), ("max_steps", trainer.global_step)):
        limit = getattr(trainer, name) or -1
        if limit > 0:
            options += [f"--trainer.{name}", str(2 * max(limit, reached))]
    return options


def _lost_patience(trainer: Any) -> bool:
    return any(isinstance(each, EarlyStopping) and each.wait_count >= each.patience for each in trainer.callbacks)


def _url(trainer: Any) -> str | None:
    """Return the run of a site as ``dopt export`` takes it."""
    link = link_of(trainer)
    if link is None or link.url is None:
        return None
    if launcher.is_launched() and link.url == os.environ.get(launcher.STORE):
        return _short(str(launcher.folder()))
    return link.url


def _unless_now(trainer: Any, step: int | None) -> str:
    return "" if step in (None, trainer.global_step) else f" (of step {step})"


def _short(path: str) -> str:
    """Return a path relative to the working directory, if it is within it."""
    return path.removeprefix(os.getcwd() + os.sep)


def _without_ckpt_path(words: Sequence[str]) -> list[str]:
    pairs = zip(["", *words], words, strict=False)
    return [word for before, word in pairs if before != "--ckpt_path" and word.partition("=")[0] != "--ckpt_path"]


def _note_logs(trainer: Any) -> None:
    """Let ``dopt test`` find the data of a hosted run by the machine's folder."""
    folder = launcher.folder()
    if folder is not None and trainer.is_global_zero:
        logs = trainer.logger and (trainer.logger.log_dir or trainer.logger.save_dir)
        with contextlib.suppress(OSError):
            atomic.write(
                folder / places.LOGS, os.path.abspath(logs or trainer.default_root_dir).encode(), durable=False
            )
