"""``Fabric(strategy="slow_link")``."""

from __future__ import annotations

import sys

import pytest
import torch
from lightning.fabric import Fabric
from lightning.fabric.plugins import MixedPrecision
from lightning.fabric.strategies import STRATEGY_REGISTRY
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.loops.jobs import JOBS, Job
from tests.support import forked
from tests.support.own_disks import Nodes
from tests.support.trainer_tools import flat, on_ranks, sgd

pytestmark = pytest.mark.slow


def launched(job, devices=2, nodes=1):
    strategy = job.plan if isinstance(job.plan, str) else dopt.FabricStrategy(job.plan)
    plugins = job.precision(MixedPrecision)
    fabric = Fabric(accelerator="cpu", devices=devices, num_nodes=nodes, strategy=strategy, plugins=plugins)
    fabric.launch()
    return fabric


def train(job, rank, fabric=None, load=None, save=None, last=None):
    fabric, module = fabric or launched(job), job.module(rank)
    model, optimizer = fabric.setup(module.net, module.configure_optimizers())
    state, batches = {"model": model, "optimizer": optimizer, "step": 0, "rank": rank}, job.batches(rank)
    if load:
        fabric.load(load, state)
    assert state["rank"] == rank
    while state["step"] < (last or job.steps):
        for k, (x, y) in enumerate(batches[state["step"] * job.accumulate :][: job.accumulate], 1):
            with fabric.no_backward_sync(model, enabled=k < job.accumulate):
                fabric.backward((model(x) - y).square().mean() / job.accumulate)
        if job.clip:
            fabric.clip_gradients(model, optimizer, max_norm=job.clip, error_if_nonfinite=False)
        optimizer.step()
        optimizer.zero_grad()
        state["step"] += 1
    mean = None
    if save:
        fabric.save(save, state)
        fabric.save(f"{save}.weights", {"model": model})
        with fabric.strategy.run.mean_model():
            mean = flat(model)
    fabric.strategy.run.finish()
    return flat(model), mean


@pytest.fixture(scope="module")
def results():
    return on_ranks(lambda rank: {name: (job.expected(rank), train(job, rank)[0]) for name, job in JOBS.items()})


@pytest.mark.parametrize("name", JOBS)
def test_fabric_ends_at_the_weights_of_the_trainer(results, name):
    assert all(torch.equal(*found[name]) for found in results)


def test_it_resumes_exactly_on_a_disk_for_each_node_and_saves_the_mean(tmp_path):
    nodes, job = Nodes(tmp_path), Job(plans.slow_link(4), clip=0.3)
    path = nodes.place / "last.ckpt"

    def runs(rank):
        ways = ({}, {"save": path, "last": 6}, {"load": path})
        whole, saved, resumed = (train(job, rank, launched(job, 1, 2), **options) for options in ways)
        assert torch.equal(resumed[0], whole[0])
        for file in (path, f"{path}.weights"):  # only the first node has them
            fabric, module = launched(job, 1, 2), job.module(rank)
            model, _ = fabric.setup(module.net, module.configure_optimizers())
            fabric.load(file, {"model": model})
            assert torch.equal(flat(model), saved[1])
            fabric.strategy.run.finish()
            assert fabric.strategy.run.engine.step == 0

    nodes.run(runs)


def test_two_modules_with_an_optimizer_each_and_one_without():
    def job(rank):
        fabric = launched(Job("compressed_ddp"))
        torch.manual_seed(rank)
        first, second, third = (fabric.setup_module(nn.Linear(4, 4)) for _ in range(3))
        optimizers = [fabric.setup_optimizers(sgd(each.parameters())) for each in (first, second)]
        before = flat(second)
        fabric.backward(second(first(torch.randn(2, 4))).square().mean())
        for optimizer in optimizers:
            optimizer.step()
        assert not torch.equal(flat(second), before)
        with pytest.raises(ValueError, match="a module has no optimizer in the run"):
            fabric.backward(third(torch.randn(2, 4)).sum())
        return torch.cat([flat(first), flat(second), flat(third)])

    assert torch.equal(*on_ranks(job))


SCRIPT = """
import warnings, torch, lightning_dopt
from lightning.fabric import Fabric

fabric = Fabric(accelerator="cpu", devices=2, strategy="slow_link")
fabric.launch()
model = torch.nn.Linear(4, 4)
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters()))
for step in range(9):
    fabric.backward(model(torch.randn(2, 4)).square().mean())
    optimizer.step()
    optimizer.zero_grad()
fabric.save("last.ckpt", {"model": model, "optimizer": optimizer})
warnings.simplefilter("always")
warnings.showwarning = lambda message, *_: print(message)
fabric.strategy.run._at_exit()  # forks do not call it
"""


def test_fabric_starts_the_ranks_and_says_that_the_run_was_not_finished(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    assert "run.finish() was not called" in forked.run([sys.executable, "train.py"], tmp_path)
    assert len(list(tmp_path.glob("last.ckpt.replicas/*/*"))) == 2


def test_options_of_ddp_are_accepted_and_unknown_ones_refused():
    assert dopt.FabricStrategy(find_unused_parameters=True).plan == dopt.FabricStrategy().plan
    with pytest.raises(TypeError, match=r"find_unused=.*no such option"):
        dopt.FabricStrategy(find_unused=True)


@pytest.mark.parametrize("name", dopt.strategies.NAMES)
def test_a_name_means_the_plan_that_it_means_in_the_trainer(name):
    assert plans.published()[STRATEGY_REGISTRY.get(name).plan]() == dopt.strategies.NAMES[name]().plan
