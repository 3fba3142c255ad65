"""SLURM's warning of the time limit, and preemption: one whole checkpoint, and a run that continues exactly."""

from __future__ import annotations

import os
import signal
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import Tensor, nn

from lightning_dopt import (
    AsyncGossipStrategy,
    AsyncLocalStrategy,
    CompressedDDPStrategy,
    DiLoCoStrategy,
    GossipStrategy,
    PipelineStrategy,
    SlowLinkStrategy,
)
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

STRATEGIES: dict[str, Any] = {
    "meets in every step": CompressedDDPStrategy,
    "gossip": GossipStrategy,
    "short rounds": lambda: DiLoCoStrategy(4),
    "one long round": lambda: DiLoCoStrategy(1000),
    "one long round with overlap": lambda: SlowLinkStrategy(1000, overlap=2),
    "short rounds with overlap": lambda: SlowLinkStrategy(4, overlap=2),
}


class Here(SLURMEnvironment):
    """This machine as a node of a cluster."""

    def resolve_root_node_address(self, nodes: str) -> str:
        return "127.0.0.1"


class Warned(Callback):
    """Sends the signal, later on rank 1, as ``srun`` does."""

    signal = signal.SIGUSR1

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        time.sleep(0.02)
        if trainer.global_step == 5 + trainer.global_rank:
            os.kill(os.getpid(), self.signal)


@pytest.mark.slow
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_preempted_run_is_resumed_exactly(name: str, tmp_path: Path) -> None:
    """SIGTERM reaches rank 1 a step later; what a callback saves on the exception belongs together and holds the mean."""

    class Ended(Warned):
        signal = signal.SIGTERM

    def job(rank: int) -> tuple[Tensor, Tensor]:
        ends = []
        for callbacks, ckpt in (
            ((), None),
            ((Ended(), OnExceptionCheckpoint(tmp_path)), None),
            ((), tmp_path / "on_exception.ckpt"),
        ):
            module = Regressor(optimizer=adam)
            made = trainer(STRATEGIES[name](), max_steps=40, max_epochs=-1, callbacks=list(callbacks))
            with pytest.raises(SIGTERMException) if callbacks else nullcontext():
                made.fit(module, regression(64, shuffle=True), ckpt_path=ckpt)
            if not callbacks:
                ends.append(flat(module))
        return ends[0], ends[1]

    for undisturbed, resumed in on_ranks(job, timeout=90.0):
        assert torch.equal(undisturbed, resumed)
    assert len(list(tmp_path.glob("on_exception.ckpt.replicas/*"))) == 1


@pytest.mark.slow
def test_a_run_that_is_stopped_between_two_epochs_goes_on_exactly(tmp_path: Path) -> None:
    """Then no loader has begun with the new epoch, for which it will draw random numbers."""

    class Ended(Callback):
        def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
            if trainer.current_epoch == 0:
                os.kill(os.getpid(), signal.SIGTERM)

    def job(rank: int) -> tuple[Tensor, Tensor]:
        ends = []
        for callbacks, ckpt in (
            ((), None),
            ((Ended(), OnExceptionCheckpoint(tmp_path)), None),
            ((), tmp_path / "on_exception.ckpt"),
        ):
            torch.manual_seed(1)
            module = Regressor(lambda: nn.Sequential(nn.Dropout(0.5), nn.Linear(4, 1)))
            made = trainer(CompressedDDPStrategy(), max_steps=20, callbacks=list(callbacks))
            with pytest.raises(SIGTERMException) if callbacks else nullcontext():
                made.fit(module, regression(64, shuffle=True), ckpt_path=ckpt)
            ends.append(flat(module))
        return ends[0], ends[2]

    for undisturbed, resumed in on_ranks(job):
        assert torch.equal(undisturbed, resumed)


def as_slurm_starts(rank: int, bin_: Path) -> None:
    """Let this process believe that it is one of two tasks of job 7."""
    place = {"PROCID": rank, "LOCALID": rank, "NTASKS": 2, "JOB_ID": 7, "NODEID": 0, "NTASKS_PER_NODE": 2, "NNODES": 1}
    os.environ.update({f"SLURM_{key}": str(value) for key, value in place.items()})
    os.environ.update(SLURM_JOB_NAME="train", SLURM_NODELIST="localhost", PATH=f"{bin_}:{os.environ['PATH']}")


@pytest.fixture
def scontrol(tmp_path: Path) -> Path:
    """A folder with a program of that name, which notes what it is asked in the file ``requeued``."""
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\necho $* >> {tmp_path}/requeued\n")
    (tmp_path / "scontrol").chmod(0o755)
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("name", [*STRATEGIES, "pipeline"])
def test_the_job_is_saved_and_requeued(name: str, scontrol: Path, tmp_path: Path) -> None:
    def job(rank: int) -> tuple[Tensor, Tensor, Tensor]:
        as_slurm_starts(rank, scontrol)
        ends = []
        for callbacks, ckpt in (((), None), ((Warned(),), None), ((), "hpc")):
            module = Regressor(optimizer=adam)
            module.example_input_array = torch.zeros(4, 4)
            options: dict[str, Any] = {"plugins": [Here(auto_requeue=ckpt is None)], "default_root_dir": tmp_path}
            strategy = STRATEGIES[name]() if name in STRATEGIES else PipelineStrategy(network="net", num_microbatches=2)
            made = trainer(strategy, max_steps=40, max_epochs=-1, callbacks=list(callbacks), **options)
            made.fit(module, regression(64, shuffle=True), ckpt_path=ckpt)
            ends.append(flat(module))
        return ends[0], ends[1], ends[2]

    for undisturbed, warned, resumed in on_ranks(job, timeout=90.0):
        assert torch.equal(undisturbed, warned)
        assert torch.equal(undisturbed, resumed)
    assert (tmp_path / "requeued").read_text().splitlines() == ["requeue 7"]
    assert len(list(tmp_path.glob("hpc_ckpt_1.ckpt.replicas/*/*.replica"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize("every", [6, 8], ids=["within an epoch", "at its end"])
@pytest.mark.parametrize("strategy", [AsyncGossipStrategy, AsyncLocalStrategy])
def test_a_rank_is_warned_while_another_waits_to_validate(
    strategy: Any, every: int, scontrol: Path, tmp_path: Path
) -> None:
    """Ranks without a common step: rank 0 has come to validation when rank 1 is told to save after its third step."""

    class Slow(Callback):
        def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
            time.sleep(0.1 * trainer.global_rank)
            if trainer.global_rank == 1 and trainer.global_step == 3:
                os.kill(os.getpid(), signal.SIGUSR1)

    def job(rank: int) -> tuple[int, int]:
        as_slurm_starts(rank, scontrol)
        steps = []
        for callbacks, ckpt in (([Slow()], None), ([], "hpc")):
            options: dict[str, Any] = {"plugins": [Here(auto_requeue=ckpt is None)], "default_root_dir": tmp_path}
            made = trainer(
                strategy(), max_steps=24, max_epochs=-1, callbacks=callbacks, val_check_interval=every, **options
            )
            made.fit(Regressor(optimizer=adam), regression(64), regression(8), ckpt_path=ckpt)
            steps.append(made.global_step)
        return steps[0], steps[1]

    assert on_ranks(job) == [(24, 24)] * 2
    assert (tmp_path / "requeued").read_text().splitlines() == ["requeue 7"]
    assert len(list(tmp_path.glob("hpc_ckpt_1.ckpt.replicas/*/*.replica"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "in_background"), [(1, False), (2, False), (2, True)])
def test_last_is_the_newest_checkpoint_of_this_run(ranks: int, in_background: bool, scontrol: Path) -> None:
    class Start(Regressor):
        def on_train_start(self) -> None:
            self.first_step = self.global_step

    class Requeued(Callback):
        def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step == 5:
                os.kill(os.getpid(), signal.SIGUSR1)

    def job(rank: int) -> None:
        as_slurm_starts(rank, scontrol)
        os.environ.update(SLURM_NTASKS=str(ranks), SLURM_NTASKS_PER_NODE=str(ranks))

        def first_step(name: str, steps: int, every: int, *callbacks: Callback) -> int:
            saver = ModelCheckpoint(scontrol / name, save_last=True, save_top_k=0, every_n_train_steps=every)
            saver.on_train_end = lambda *_: None  # type: ignore[method-assign]  # as if the job was killed
            plugins = [Here(), AsyncCheckpointIO()] if in_background else [Here()]
            options = {"plugins": plugins, "default_root_dir": scontrol, "callbacks": [saver, *callbacks]}
            made = trainer(CompressedDDPStrategy(), ranks, max_steps=steps, **options)
            module = Start()
            made.fit(module, regression(256), ckpt_path="last")
            made.strategy.barrier()
            return module.first_step

        assert first_step("a", 7, 4, Requeued()) == 0
        assert first_step("another experiment", 1, 100) == 0
        assert first_step("a", 9, 4) == 6, "the requeue is newer than last.ckpt"
        assert first_step("a", 9, 100) == 8, "last.ckpt is newer"

        assert first_step("b", 7, 100, Requeued()) == 0
        assert first_step("b", 7, 100) == 6, "there is no last.ckpt"
        os.utime(scontrol / "hpc_ckpt_2.ckpt", (0, 0))
        assert first_step("b", 1, 100) == 0, "another file has taken the name"

    on_ranks(job, ranks, timeout=120.0)
