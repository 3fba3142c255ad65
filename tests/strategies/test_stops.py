"""Signals as launchers send them, to ranks and the workers of their loaders: what is saved and said, and the exit status."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import subprocess
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from tests.support.broken import Processes, die, no_environment, torchrun_environment
from tests.support.trainer_tools import Regressor, mlp, regression, trainer

pytestmark = pytest.mark.slow
LIMIT = 120.0
SIGNALS = pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "Ctrl-C"])


def with_worker(**options: Any) -> DataLoader:
    return DataLoader(regression(64).dataset, 4, num_workers=1, **options)


def signal_job(number: int) -> None:
    """Signal this process's group, which the test has created, and then read more batches than a worker has ready."""
    batches = iter(with_worker())
    next(batches)
    os.killpg(os.getpgid(0), number)
    assert len(list(batches)) == 15


class At(Callback):
    """Calls a function on one rank, after the fifth step."""

    def __init__(self, rank: int, call: Callable[[], object]) -> None:
        self.rank = rank
        self.call = call

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        if (trainer.global_rank, trainer.global_step) == (self.rank, 5):
            self.call()


def fit(folder: Path, event: Callback, strategy: Any = "slow_link", devices: int = 1, nodes: int = 1) -> None:
    os.setsid()
    last = ModelCheckpoint(folder, save_last=True, save_top_k=0, every_n_train_steps=10**6)
    made = trainer(strategy, devices, num_nodes=nodes, max_epochs=-1, callbacks=[event, last])
    made.fit(Regressor(), with_worker(), with_worker(persistent_workers=True))


def two_nodes(rank: int, n: int, port: int) -> dict[str, str]:
    return torchrun_environment(rank, n, port) | {"LOCAL_RANK": "0", "GROUP_RANK": str(rank), "LOCAL_WORLD_SIZE": "1"}


def status_of(number: int) -> int:
    return 143 if number == signal.SIGTERM else 1


@SIGNALS
@pytest.mark.parametrize("signaled", [0, 1])
def test_both_nodes_save_tell_and_fail_if_one_is_stopped(signaled: int, number: int, tmp_path: Path) -> None:
    event = At(signaled, lambda: signal_job(number))
    with Processes(lambda rank: fit(tmp_path, event, nodes=2), environment=two_nodes) as processes:
        ended = processes.join(LIMIT)
    assert (ended[signaled].code, ended[1 - signaled].code) == (status_of(number), 143)
    last = tmp_path / "last.ckpt"
    step = torch.load(last)["global_step"]
    assert step >= 5
    for node in ended.values():
        (line,) = [line for line in node.text.splitlines() if line.startswith("A signal")]
        assert all(part in line for part in (f"step {step};", f"rank(s) {signaled} ", str(last)))


@SIGNALS
@pytest.mark.parametrize("strategy", ["slow_link", "fast_gossip"])
def test_a_single_rank_saves(strategy: str, number: int, tmp_path: Path) -> None:
    event = At(0, lambda: signal_job(number))
    with Processes(lambda rank: fit(tmp_path, event, strategy), 1, environment=no_environment) as processes:
        (ended,) = processes.join(LIMIT).values()
    assert ended.code == status_of(number), ended.text
    assert torch.load(tmp_path / "last.ckpt")["global_step"] == 5


@SIGNALS
def test_forked_ranks_save(number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "_is_in_bad_fork", bool)  # Lightning forks a fork of this process
    event = At(0, lambda: os.kill(os.getpid(), number))
    with Processes(lambda rank: fit(tmp_path, event, "slow_link_notebook", 2), 1, environment=no_environment) as one:
        (ended,) = one.join(LIMIT).values()
    assert ended.code, ended.text
    assert torch.load(tmp_path / "last.ckpt")["global_step"] >= 5


@SIGNALS
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_plain_loop_saves(ranks: int, number: int, tmp_path: Path) -> None:
    def job(rank: int) -> None:
        os.setsid()
        model = mlp()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with dopt.attach(model, optimizer, dopt.plans.diloco(4)) as run:
            run.resume(tmp_path / "last.ckpt")
            while True:
                for x, y in with_worker():
                    optimizer.zero_grad()
                    (model(x) - y).square().mean().backward()
                    optimizer.step()
                    if (rank, run.step) == (ranks - 1, 5):
                        signal_job(number)

    with Processes(job, ranks, environment=two_nodes) as processes:
        ended = processes.join(LIMIT)
    assert [ended[rank].code for rank in range(ranks)] == [143] * (ranks - 1) + [status_of(number)]
    step = torch.load(tmp_path / "last.ckpt")["lightning_dopt"]["step"]
    assert step >= 5
    for node in ended.values():
        assert f"{ranks - 1} has stopped the run at step {step}; it is saved as {tmp_path}/last.ckpt" in node.text


def in_a_fit(call: Callable[[], object], folder: Path) -> int | None:
    """Return the exit status of a rank that makes a call during its fit, and ends there."""

    def call_and_end() -> None:
        call()
        os._exit(0)

    with Processes(lambda rank: fit(folder, At(0, call_and_end)), 1, environment=no_environment) as processes:
        (ended,) = processes.join(LIMIT).values()
    print(ended.text)
    return ended.code


def test_workers_outlast_signals_from_their_first_moment(tmp_path: Path) -> None:
    """SLURM signals each process of a job, in whichever group it is."""

    def signal_self(*_: int) -> None:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
            os.kill(os.getpid(), number)

    def read() -> None:
        os.register_at_fork(after_in_child=signal_self)
        assert len(list(with_worker(worker_init_fn=signal_self))) == 16

    assert in_a_fit(read, tmp_path) == 0


def test_a_rank_can_terminate_a_stuck_worker_and_a_worker_its_programs(tmp_path: Path) -> None:
    def get_stuck(worker: int) -> None:
        with subprocess.Popen(["sleep", "1000"]) as program:
            program.terminate()
        (tmp_path / "stuck").touch()
        time.sleep(1000)

    def terminate() -> None:
        batches: Any = iter(with_worker(worker_init_fn=get_stuck))
        while not (tmp_path / "stuck").exists():
            time.sleep(0.01)
        (worker,) = batches._workers
        worker.terminate()
        worker.join()

    assert in_a_fit(terminate, tmp_path) == 0


def test_workers_end_with_a_killed_rank(tmp_path: Path) -> None:
    def note_workers_and_die() -> None:
        stuck = iter(with_worker(worker_init_fn=lambda _: time.sleep(1000)))  # noqa: F841
        (tmp_path / "workers").write_text(" ".join(str(child.pid) for child in psutil.Process().children()))
        die()

    assert in_a_fit(note_workers_and_die, tmp_path) == -signal.SIGKILL
    workers = set(map(int, (tmp_path / "workers").read_text().split()))
    assert len(workers) >= 2
    deadline = time.monotonic() + LIMIT
    while any(each.pid in workers and each.info["status"] != "zombie" for each in psutil.process_iter(["status"])):
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_under_a_fork_server_workers_outlast_a_signal_and_the_users_own_processes_do_not(tmp_path: Path) -> None:
    def start_both() -> None:
        multiprocessing.set_start_method("forkserver", force=True)
        multiprocessing.set_forkserver_preload([])
        signal_job(signal.SIGTERM)
        own = multiprocessing.Process(target=time.sleep, args=(LIMIT,))
        own.start()
        own.terminate()
        own.join(LIMIT / 2)
        assert own.exitcode == -signal.SIGTERM

    assert in_a_fit(start_both, tmp_path) == 0


def test_a_worker_destroys_no_garbage_of_its_rank(tmp_path: Path) -> None:
    """The destructor of a CUDA event aborts a forked process."""

    def drop_and_read() -> None:
        gc.disable()
        dropped = Callback()
        dropped.cycle = dropped
        weakref.finalize(dropped, (tmp_path / "destroyed").touch)
        del dropped
        assert len(list(with_worker(worker_init_fn=lambda _: gc.collect()))) == 16
        assert not (tmp_path / "destroyed").exists()

    assert in_a_fit(drop_and_read, tmp_path) == 0
