"""All three kinds of loops with fixed ranks on two ordinary machines: waits, signals, paths and lost connections."""

from __future__ import annotations

import atexit
import os
import signal
import sys
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import reminder
from lightning_dopt.processes import contact, speeds
from lightning_dopt_command import gloo_interface
from tests.loops.jobs import Job, Model, said
from tests.support.broken import hang
from tests.support.clock import until
from tests.support.machines import DEVICE, machines
from tests.support.trainer_tools import adam, flat, on_ranks, regression
from tests.support.two_machines import SOON, as_torchrun, break_connection_to_store, on_machines, succeeds

pytestmark = pytest.mark.slow
LONG_ROUNDS = plans.diloco(100, codec=dopt.Int4())


def loss_of(model, rank, step):
    x, y = regression(4, seed=100 * step + rank).dataset.tensors
    return (model(x) - y).square().mean()


def plain(rank, plan, steps, folder, before_step, resume=None):
    """Each loop saves after four steps, and calls ``before_step(run)``. It first calls that with ``None``, once connected."""
    with dopt.checked_start():
        torch.distributed.init_process_group("gloo")
    before_step(None)
    model = Model()
    optimizer = adam(model.parameters())
    with dopt.attach(model, optimizer, plan) as run:
        run.resume(Path(folder, f"{resume or 'last'}.ckpt"))
        for step in run.steps(steps):
            before_step(run)
            optimizer.zero_grad()
            loss_of(model, rank, step).backward()
            optimizer.step()
            if run.step == 4:
                run.save(Path(folder, "last.ckpt"))
    return flat(model)


def with_fabric(rank, plan, steps, folder, before_step, resume=None):
    fabric, module = Fabric(accelerator="cpu", devices=1, num_nodes=2, strategy=dopt.FabricStrategy(plan)), Model()
    fabric.launch()
    before_step(None)
    model, optimizer = fabric.setup(module, adam(module.parameters()))
    run, state = fabric.strategy.run, {"model": model, "optimizer": optimizer}
    if resume:
        assert fabric.load(Path(folder, f"{resume}.ckpt"), state) == {}
    for step in run.steps(steps):
        before_step(run)
        optimizer.zero_grad()
        fabric.backward(loss_of(model, rank, step))
        optimizer.step()
        if run.step == 4:
            fabric.save(Path(folder, "last.ckpt"), state)
    run.finish()
    return flat(model)


def with_transformers(rank, plan, steps, folder, before_step, resume=None):
    from tests.support.hugging_face import make, transformers

    class Calls(transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            before_step(attached.run)

        def on_step_end(self, args, state, control, **_):
            control.should_save = state.global_step == 4

    with dopt.checked_start():
        transformers.TrainingArguments(str(folder), use_cpu=True, ddp_backend="gloo")
    trainer = make(Job(plan, steps=steps), rank, folder, ddp_backend="gloo")
    trainer.add_callback(Calls)
    attached = dopt.attach_trainer(trainer, plan)
    before_step(None)
    trainer.train({None: None, "last": True}.get(resume, f"{folder}/{resume}"))
    return flat(trainer.model)


@pytest.fixture(params=[plain, with_fabric, with_transformers])
def loop(request):
    if request.param is with_transformers:
        pytest.importorskip("tests.support.hugging_face")
    return request.param


@pytest.fixture
def start():
    """Start a job on two machines. As at the end of a script, an error reaches the functions of ``atexit``."""

    def as_script(job, rank):
        as_torchrun(rank)
        registered = []
        atexit.register = registered.append
        try:
            job(rank)
        except dopt.SyncError as error:
            sys.last_value = error
            for function in registered:
                if isinstance(run := getattr(function, "__self__", None), dopt.Run) and not run.finished:
                    function()
            raise

    with machines(2) as pair:
        yield lambda job: on_machines(pair, lambda rank: as_script(job, rank))


def test_waits_a_slower_machine_and_a_signal_are_named(start, loop, monkeypatch, tmp_path):
    monkeypatch.setattr(reminder, "FIRST", 0.0)
    monkeypatch.setattr(reminder, "AGAIN", 0.0)
    monkeypatch.setattr(contact, "MISSED", SOON)

    def job(rank):
        def before_step(run):
            assert os.environ[gloo_interface.VARIABLE] == DEVICE
            if rank == 1 and run is None:
                until((tmp_path / "seen").exists, SOON)
            elif rank == 1 and run.step == 14:
                hang()

        speeds.median = lambda _: (0.3, 0.9)[rank]  # in place of the measured times
        loop(rank, plans.local_sgd(4), 20, tmp_path, before_step)

    with start(job) as processes:
        processes.wait_for(0, " s for rank 1 at 10.77.0.2 in ", SOON)
        (tmp_path / "seen").touch()
        processes.wait_for(0, "rank 1 at 10.77.0.2 computes a step in 0.90 s", SOON)
        processes.wait_for(0, " s for rank 1 at 10.77.0.2 (step 15, agreement between steps", SOON)
        os.kill(processes.pid(0), signal.SIGTERM)  # rank 0 is within gloo, where no handler runs
        processes.wait_for(0, "SIGTERM received", SOON)


def test_after_a_lost_connection_both_machines_save_within_a_round_and_one_file_resumes(start, loop, tmp_path):
    def job(rank):
        def before_step(run):
            if run is not None and run.step == 8:
                (tmp_path / f"reached{rank}").touch()
                if rank == 1:
                    until((tmp_path / "reached0").exists, SOON)
                    break_connection_to_store()
                until(lambda: run.watch._missing, SOON)

        loop(rank, LONG_ROUNDS, 200, tmp_path, before_step)

    with start(job) as processes:
        ended = processes.join(SOON)
    for rank in (0, 1):
        (error,) = ended[rank].errors
        assert f"cannot continue without rank {1 - rank} at 10.77.0.{2 - rank}" in error
    assert "has saved its replica of step 8" in ended[0].text
    # Of the Trainers of transformers on one disk, only the first writes.
    assert len(list(tmp_path.glob("interrupted-rank*"))) == (1 if loop is with_transformers else 2)

    def resumed(rank):
        steps = []
        loop(rank, LONG_ROUNDS, 10, tmp_path, lambda run: run and steps.append(run.step), "interrupted-rank0")
        assert steps == [8, 9]

    succeeds(start(resumed))


def test_each_machine_saves_in_its_own_home_folder_and_resumes_exactly(start, loop, tmp_path):
    homes = [tmp_path / name for name in ("alice", "bob")]

    def train(resume):
        def job(rank):
            homes[rank].mkdir(exist_ok=True)
            os.chdir(homes[rank])
            weights = loop(rank, plans.slow_link(4), 7, homes[rank] / "out", lambda run: None, resume)
            torch.save(weights, tmp_path / f"{resume}{rank}")

        succeeds(start(job))
        return torch.stack([torch.load(tmp_path / f"{resume}{rank}") for rank in (0, 1)])

    whole = train(None)
    assert [len(list(home.glob("out/**/*.replicas/*/*"))) for home in homes] == [1, 1]
    assert torch.equal(train("last"), whole)


def test_a_folder_that_cannot_be_written_is_named_before_the_first_step(tmp_path):
    (tmp_path / "file").touch()

    def job(rank):
        model = Model()
        with said() as lines, dopt.attach(model, adam(model.parameters())) as run:
            run.resume(tmp_path / "file" / "last.ckpt")
        return lines

    (lines,) = on_ranks(job, 1)
    assert any("rank 0 cannot save in the folder of" in line for line in lines)
