"""Habits of loops that were written for DDP: each works with fixed ranks, or is named in one line."""

from __future__ import annotations

import os
import signal
import sys
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.loops.jobs import Model, said
from tests.support import forked
from tests.support.ports import free_port
from tests.support.trainer_tools import adam, flat, on_ranks, regression, sgd

pytestmark = pytest.mark.slow
PLAN = plans.slow_link(4, overlap=1)


def loss_of(model, step):
    x, y = regression(4, seed=100 * step + dist.get_rank()).dataset.tensors
    return (model(x) - y).square().mean()


def train(model, optimizer, steps):
    for step in steps:
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()


def with_fabric():
    fabric = Fabric(accelerator="cpu", devices=2, strategy=dopt.FabricStrategy(PLAN))
    fabric.launch()
    return fabric


# ---------------------------------------------------------------------- each runs on two ranks


def steps_equal_range_with_a_scheduler(folder):
    def result(loop):
        model = Model()
        optimizer = adam(model.parameters())
        schedule = ExponentialLR(optimizer, 0.9)
        with dopt.attach(model, optimizer, PLAN) as run:
            train(model, optimizer, loop(run, schedule))
        return flat(model)

    def by_hand(steps, schedule):
        for step in steps:
            yield step
            schedule.step()

    expected = result(lambda run, schedule: by_hand(range(10), schedule))
    assert torch.equal(result(lambda run, schedule: run.steps(10, schedule)), expected)
    assert torch.equal(result(lambda run, schedule: by_hand(run.steps(10, [schedule]), schedule)), expected)


def steps_refuse_a_loop_without_steps_and_a_scheduler_that_needs_a_metric(folder):
    model = Model()
    optimizer = adam(model.parameters())
    with dopt.attach(model, optimizer, PLAN) as run:
        with pytest.raises(ValueError, match="has not stepped the optimizer"):
            list(run.steps(3))
        with pytest.raises(ValueError, match=r"ReduceLROnPlateau.*call this one yourself"):
            next(run.steps(3, ReduceLROnPlateau(optimizer)))


def a_new_optimizer_takes_the_place_of_the_attached_one(folder):
    def result(renews):
        model = Model()
        optimizer = sgd(model.parameters())
        with dopt.attach(model, optimizer, PLAN) as run:
            for epoch in range(3):
                if renews:
                    optimizer = sgd(model.parameters())
                train(model, optimizer, range(8 * epoch, 8 * epoch + 8))
            assert run.step == 24
        assert "step" not in vars(optimizer)
        return flat(model)

    assert torch.equal(result(renews=True), result(renews=False))


def a_new_optimizer_of_other_parameters_is_refused(folder):
    model = Model()
    with dopt.attach(model, sgd(model.parameters()), PLAN), pytest.raises(ValueError, match="nothing is exchanged"):
        train(model, sgd(model.net[0].parameters()), range(20))


def the_last_evaluation_and_checkpoint_are_of_the_final_model(folder):
    for steps in (8, 9, 10):  # with and without a message in flight
        model = Model()
        optimizer = adam(model.parameters())
        with dopt.attach(model, optimizer, PLAN) as run:
            train(model, optimizer, range(steps))
            with run.mean_model():
                evaluated = flat(model)
            run.save(folder / "last.ckpt")
        assert torch.equal(flat(model), evaluated)
        dist.barrier()
        torch.testing.assert_close(
            torch.load(folder / "last.ckpt")["state_dict"], dict(model.state_dict()), rtol=0, atol=0
        )
        dist.barrier()


def a_loss_with_weights_is_trained_and_resumed(folder):
    def result(last):
        model, head = Model(), Model(lambda: nn.Linear(1, 1), seed=dist.get_rank())
        optimizer = adam([*model.parameters(), *head.parameters()])
        with dopt.attach(model, optimizer, PLAN) as run:
            train(lambda x: head(model(x)), optimizer, range(run.resume(folder / "last.ckpt"), last))
            if last == 6:
                run.save(folder / "last.ckpt")
        return torch.cat([flat(model), flat(head)])

    straight = result(12)
    result(6)
    assert torch.equal(result(12), straight)
    return straight


def a_compiled_model_and_plain_values_are_saved(folder):
    def result(compiled, last, **values):
        module = Model()
        model = torch.compile(module, backend="eager") if compiled else module
        optimizer = adam(model.parameters())
        with dopt.attach(model, optimizer, PLAN) as run:
            first = run.resume(folder / "last.ckpt", epoch=0, best=None)
            resumed = dict(run.values)
            train(module, optimizer, range(first, last))
            if values:
                run.save(folder / "last.ckpt", **values)
                with pytest.raises(TypeError, match=r"run.save\(where=...\)"):
                    run.save(folder / "last.ckpt", where=object())
                with pytest.raises(ValueError, match=r"run.resume\(teacher=...\).*saved without it"):
                    run.resume(folder / "last.ckpt", teacher=Model())
        return flat(module), resumed

    straight, defaults = result(False, 12)
    result(True, 6, epoch=3, best=np.float32(0.25))
    Model().load_state_dict(torch.load(folder / "last.ckpt")["state_dict"])
    for compiled in (False, True):
        weights, values = result(compiled, 12)
        assert torch.equal(weights, straight)
        assert (defaults, values) == ({"epoch": 0, "best": None}, {"epoch": 3, "best": 0.25})


def collectives_in_every_step_are_named(folder):
    class Shards(torch.optim.SGD):
        def step(self, closure=None):
            super().step(closure)
            dist.barrier()

    def warnings_of(kind, every):
        model = Model()
        optimizer = kind(model.parameters(), lr=0.1)
        with said() as lines, dopt.attach(model, optimizer, PLAN) as run:
            for step in run.steps(12):
                train(model, optimizer, [step])
                if step % every == every - 1:
                    dist.all_reduce(torch.zeros(1))
        return [line.partition(" calls")[0] for line in lines if "collective in every step" in line]

    found = [warnings_of(torch.optim.SGD, 1), warnings_of(Shards, 100), warnings_of(torch.optim.SGD, 3)]
    if dist.get_rank() == 0:
        assert found == [["the training code"], ["optimizer.step()"], []]


def different_calls_are_named(folder):
    model = Model()
    optimizer = adam(model.parameters())
    both = r"rank\(s\) 0 in run.save\(\) after 2 steps; rank\(s\) 1 in run.finish\(\) after 2 steps. Make each"
    run = dopt.attach(model, optimizer, plans.diloco(8))
    train(model, optimizer, range(2))
    calls = [lambda: run.save(folder / "last.ckpt"), run.finish]
    with pytest.raises(dopt.SyncError, match=both):
        calls[dist.get_rank()]()
    run.close()


def sigterm_to_one_rank_saves_all_after_the_same_step(folder):
    def result(total, stop=None):
        model = Model()
        optimizer = adam(model.parameters())
        with dopt.attach(model, optimizer, PLAN) as run:
            first = run.resume(folder / "last.ckpt")
            for step in run.steps(total):
                if step == stop and dist.get_rank() == 1:
                    os.kill(os.getpid(), signal.SIGTERM)
                train(model, optimizer, [step])
        return first, flat(model)

    with pytest.raises(SystemExit, match="143"):
        result(10**6, stop=5)
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    saved = torch.load(folder / "last.ckpt")["lightning_dopt"]["step"]
    first, resumed = result(saved + 6)
    assert first == saved > 5
    folder = folder / "straight"
    assert torch.equal(resumed, result(saved + 6)[1])


def fabric_trains_one_model_after_another_and_saves_at_sigterm(folder):
    fabric, kept = with_fabric(), []

    def fold(seed, stop=None):
        module = Model(seed=seed)
        model, optimizer = fabric.setup(module, adam(module.parameters()))
        kept.append(model)
        for step in fabric.strategy.run.steps(6):
            optimizer.zero_grad()  # the last gradients stay
            fabric.backward(loss_of(model, step))
            optimizer.step()
            if step == stop:
                fabric.save(folder / "last.ckpt", {"model": model, "optimizer": optimizer})
            if step - 1 == stop:
                os.kill(os.getpid(), signal.SIGTERM)
        fabric.strategy.run.finish()
        return flat(model)

    first = fold(1)
    assert torch.equal(fold(1), first)
    with pytest.raises(SystemExit, match="143"):
        fold(2, stop=1)
    assert torch.load(folder / "sigterm.ckpt")["lightning_dopt"]["step"] in (3, 4)
    return first


CASES = [
    steps_equal_range_with_a_scheduler,
    steps_refuse_a_loop_without_steps_and_a_scheduler_that_needs_a_metric,
    a_new_optimizer_takes_the_place_of_the_attached_one,
    a_new_optimizer_of_other_parameters_is_refused,
    the_last_evaluation_and_checkpoint_are_of_the_final_model,
    a_loss_with_weights_is_trained_and_resumed,
    a_compiled_model_and_plain_values_are_saved,
    collectives_in_every_step_are_named,
    different_calls_are_named,
    sigterm_to_one_rank_saves_all_after_the_same_step,
    fabric_trains_one_model_after_another_and_saves_at_sigterm,
]


@pytest.mark.parametrize("case", CASES)
def test_on_two_ranks(case, tmp_path):
    first, second = on_ranks(lambda rank: case(tmp_path), timeout=100)
    torch.testing.assert_close(first, second, rtol=0, atol=0)


# ---------------------------------------------------------------------- whole processes

ON_RANK_ZERO = """
import torch, lightning_dopt as dopt

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
with dopt.attach(model, optimizer, dopt.plans.diloco(4)) as run:
    for step in run.steps(40):
        model(torch.randn(2, 4)).sum().backward()
        optimizer.step()
        if step == 5 and run.global_rank == 0:
            with run.mean_model():
                pass
"""


def test_an_evaluation_on_rank_zero_alone_is_named(tmp_path):
    (tmp_path / "train.py").write_text(ON_RANK_ZERO)
    place = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    with (tmp_path / "log").open("w") as log:
        environments = [os.environ | place | {"RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
        ranks = [forked.Forked([sys.executable, "train.py"], each, tmp_path, log, log) for each in environments]
        try:
            assert [rank.wait(100) for rank in ranks] == [1, 1]
        finally:
            for rank in ranks:
                rank.kill()
    output = (tmp_path / "log").read_text()
    assert (
        output.count("0 in run.mean_model() after 6 steps; rank(s) 1 before another batch after 7 steps. Make each")
        == 2
    )
    assert "batches" not in output


def test_a_loop_that_ends_without_finish_is_told_so():
    def job(rank):
        with mock.patch("atexit.register") as register:  # forks do not call these functions
            model = Model()
            optimizer = sgd(model.parameters())
            dopt.attach(model, optimizer, PLAN)
        train(model, optimizer, range(2))
        with said() as lines:
            for call in register.call_args_list:
                call.args[0]()
        return lines

    (lines,) = on_ranks(job, 1)
    assert any("run.finish() was not called" in line for line in lines)
