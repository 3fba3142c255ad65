"""``attach`` under ``dopt host`` and ``dopt join``, with a plan that needs fixed ranks."""

from __future__ import annotations

import os
import secrets
import time
from dataclasses import replace
from typing import NoReturn

from typing_extensions import override

from lightning_dopt.checkpoints import rank_store, tensors
from lightning_dopt.comm import plain, relayed
from lightning_dopt.lightning import SIGTERMException, rank_zero_info, rank_zero_warn
from lightning_dopt.loops.run import Run
from lightning_dopt.loops.startup import before_the_run
from lightning_dopt.processes import hosted_nodes, launcher, pauses
from lightning_dopt.strategies.base.checks import refuse_hosted_run
from lightning_dopt.strategies.machine import comparison
from lightning_dopt.strategies.machine.features.reporter import devices_in_words
from lightning_dopt_command import readings
from lightning_dopt_command.relay import client, layout

_REPORT_SECONDS = 1.0


class RelayedRun(Run):
    """A run of fixed ranks on all machines. From time to time it saves where ``run.resume(path)`` reads after a restart."""

    _pauses: pauses.Pauses | None = None

    @override
    def _connect(self) -> None:
        machine = relayed.take_number()
        if machine is None:
            refuse_hosted_run("attach", hosted_nodes.why_no_place())
        assert machine is not None
        self._local_rank = int(os.environ.get("LOCAL_RANK", "0"))
        local_size = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        relayed.connect("attach", machine, self._local_rank, local_size, self.device, self.timeout)
        self._fit = launcher.begin_fit()
        self._reading = readings.Reading("", secrets.token_hex(4), device=devices_in_words(self.device, local_size))
        self._began = self._reported = time.monotonic()
        super()._connect()
        with before_the_run("attach"):
            comparison.refuse_unequal_machines(self.loop.module, self.loop.optimizers, {}, plain.all_gather)
        launcher.joined()

    def _report(self, state: str = readings.TRAINING) -> None:
        self._reported = time.monotonic()
        reading = replace(
            self._reading,
            state=state,
            step=self.step,
            last_step=self.loop.total if isinstance(self.loop.total, int) else None,
            seconds=self._reported - self._began,
            waited=self.ledger.stall_s,
        )
        if self._local_rank == 0:
            launcher.report(reading)

    @override
    def stop_if_signaled(self) -> None:
        super().stop_if_signaled()
        if self.finished:
            return
        if self._pauses is None:
            self._begin_pauses()
            return
        began = time.monotonic()
        if began - self._reported >= _REPORT_SECONDS:
            self._report()
        reason = self._pauses.after_step(self.step)
        if reason and self.save_at_signal is not None:
            self.save_at_signal()
            self._pauses.times.plan(time.monotonic() - began)
        if reason == pauses.STOP:
            rank_zero_info(f"`dopt stop` has ended the run at step {self.step}")
            self._finish_as(readings.STOPPED)
            raise SystemExit(0)

    def _begin_pauses(self) -> None:
        self._pauses = pauses.Pauses(self._fit, self.global_rank, self.world_size, self.step, self.timeout)
        self._hooks.callback(self._pauses.close)
        self._report()
        if self.save_at_signal is None:
            rank_zero_warn(
                "a restart or `dopt stop` keeps only what this loop saves; run.resume(path) lets the run save there"
            )
        else:
            self._pauses.times.plan(0.0)

    @override
    def finish(self) -> None:
        if self.finished:
            return
        if self._has_stepped and self.save_at_signal is not None and not self.replica.mean.shown:
            self.save_at_signal()  # for a restart in a later run of the same script
        self._finish_as(readings.FINISHED)

    def _finish_as(self, state: str) -> None:
        """Finish, and leave the model for ``dopt export``."""
        super().finish()
        path = layout.fit_folder(client.folder(), self._fit) / layout.MODEL
        if self._local_rank == 0:
            with rank_store.warns_on_error(f"{path} cannot be saved"):
                checkpoint = self.loop.checkpoint_of(self.model.state_dict()) | {"global_step": self.step}
                self.checkpoint_io.save_checkpoint(tensors.separated(checkpoint), path)
        self._report(state)
        launcher.finished()

    @override
    def _stop(self) -> NoReturn:
        launcher.failed(SIGTERMException())
        self._report(readings.STOPPED)
        super()._stop()

    @override
    def _fail(self, error: BaseException) -> None:
        launcher.failed(error)
        self._report(readings.STOPPED)
        super()._fail(error)


Run._relayed_class = RelayedRun
