"""``attach`` in a plain loop of torch."""

from __future__ import annotations

import copy
import shutil
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.loops.jobs import JOBS, Job, collectives
from tests.support.own_disks import Nodes
from tests.support.trainer_tools import flat, on_ranks, regression, sgd

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:there is one rank")]


class Loop:
    """A job as a user would write it."""

    def __init__(self, job, rank, **options):
        self.job, self.module, self.batches = job, job.module(rank), job.batches(rank)
        self.model, self.optimizer, self.scaler = self.module.net, self.module.configure_optimizers(), job.scaler()
        self.run = dopt.attach(self.model, self.optimizer, job.plan, scaler=self.scaler, **options)

    def train(self, first=0, last=None, after_step=lambda: None):
        job = self.job
        for step in range(first, last or job.steps):
            for batch in self.batches[step * job.accumulate :][: job.accumulate]:
                with torch.autocast("cpu", torch.float16, enabled=job.fp16):
                    loss = self.module.loss(batch) / job.accumulate
                self.scaler.scale(loss).backward()
            if job.clip:
                self.scaler.unscale_(self.optimizer)
                self.run.sync_gradients()
                nn.utils.clip_grad_norm_(self.model.parameters(), job.clip)
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.optimizer.zero_grad()
            after_step()
        return self

    def result(self):
        self.run.finish()
        return flat(self.model)


def compared(job, rank):
    """The results of the Trainer, of the loop, and of the loop with an evaluation and a resume in between."""
    whole, first = Loop(job, rank).train(), Loop(job, rank).train(last=6)
    state = first.run.state_dict()
    first.train(6, 8).result()
    second = Loop(job, rank)
    second.run.load_state_dict(state)
    with second.train(6, 9).run.mean_model():
        mean = flat(second.model)
    scales = whole.scaler.get_scale(), second.scaler.get_scale()
    return job.expected(rank), whole.result(), second.train(9).result(), mean, scales


@pytest.fixture(scope="module")
def results():
    return on_ranks(lambda rank: {name: compared(job, rank) for name, job in JOBS.items()}, timeout=110)


@pytest.mark.parametrize("name", JOBS)
def test_the_loop_ends_at_the_weights_of_the_trainer_also_when_resumed(results, name):
    for expected, whole, resumed, mean, (scale, resumed_scale) in (found[name] for found in results):
        assert torch.equal(whole, expected)
        assert torch.equal(resumed, whole)
        assert torch.equal(mean, results[0][name][3])
        assert scale == resumed_scale


def test_steps_were_skipped_on_one_rank_or_with_gradient_syncs_on_all(results):
    assert [found["float16, local steps"][4][0] for found in results] == [256, 128]
    assert [found["float16, gradients"][4][0] for found in results] == [128, 128]


@pytest.mark.smoke
def test_several_devices_in_a_node():
    for expected, whole, resumed, *_ in on_ranks(partial(compared, Job(plans.slow_link(4, within=2), 2, 0.3)), 4):
        assert torch.equal(whole, expected)
        assert torch.equal(resumed, whole)


def _fitted(rank):
    loop = Loop(Job("slow_link", steps=40), rank).train(last=1)
    with collectives() as waits:
        loop.train(1)
    turns = loop.run.engine.fitter.fragments_sent
    loop.result()
    return sum(waits.values()), turns, loop.run.ledger.entries["fit_link"].messages


def _closure(rank):
    job = Job(dopt.Plan([dopt.Sync(dopt.Every(3))], corrections=[dopt.SAM(0.1)]), optimizer=sgd)
    loop = Loop(job, rank)

    def closure(batch):
        loop.optimizer.zero_grad()
        loop.module.loss(batch).backward()

    for batch in loop.batches:
        loop.optimizer.step(partial(closure, batch))
    return loop.result(), job.expected(rank)


def _loaded_late(rank):
    job = Job(plans.diloco(3))
    loop = Loop(job, rank + 5)
    loop.batches = job.batches(rank)
    loop.model.load_state_dict(job.module(0).net.state_dict())
    return loop.train().result(), Loop(job, rank).train().result()


def _written(rank):
    loop = Loop(Job(plans.slow_link(4), steps=40), rank).train(last=20)
    with torch.no_grad():
        loop.model[0].bias.add_(50.0)
    loop.train(20)
    held = any(lane.overwritten for runner in loop.run.engine.runners for lane in runner.lanes)
    loop.result()
    return loop.model[0].bias.detach(), held


def _unequal(rank):
    loop = Loop(Job(plans.diloco(20)), rank).train(last=4 + rank)
    with pytest.raises(dopt.SyncError, match=r"after 4 steps.*after 5 steps"), loop.run:
        pass
    module = Job("").module(0)
    with pytest.raises(ValueError, match="ranks 0 and 1 have different options"):
        dopt.attach(module, module.configure_optimizers(), plans.diloco(3 + rank))
    return True


@pytest.fixture(scope="module")
def cases():
    return on_ranks(lambda rank: {f: f(rank) for f in (_fitted, _closure, _loaded_late, _written, _unequal)})


def test_rounds_fit_the_link_and_nothing_blocks_between_them(cases):
    for waits, turns, reports in (found[_fitted] for found in cases):
        assert waits == 0
        assert reports >= turns >= 4


@pytest.mark.parametrize("case", [_closure, _loaded_late])
def test_two_passes_with_a_closure_and_weights_that_are_loaded_after_attach(cases, case):
    assert all(torch.equal(*found[case]) for found in cases)


def test_written_weights_stay_and_rounds_continue(cases):
    for bias, held in (found[_written] for found in cases):
        assert (bias - 50).abs().max() < 2
        assert not held


def test_ranks_with_other_plans_or_numbers_of_steps_are_told_so(cases):
    assert all(found[_unequal] for found in cases)


def test_a_checkpoint_on_a_disk_for_each_node(tmp_path):
    nodes, job = Nodes(tmp_path), Job(plans.slow_link(4), clip=0.3)
    path = nodes.place / "last.ckpt"

    def train(rank, last=None):
        loop = Loop(job, rank)
        schedule = torch.optim.lr_scheduler.ExponentialLR(loop.optimizer, 0.9)
        first = loop.run.resume(path, schedule=schedule)
        loop.train(first, last, schedule.step)
        if last:
            loop.run.save(path, schedule=schedule)
        with loop.run.mean_model():
            mean = flat(loop.model)
        return first, mean, loop.result()

    whole, saved = nodes.run(lambda rank: (train(rank), train(rank, 3), train(rank, 6))[::2])[0]
    assert [len(nodes.files(k)) for k in range(2)] == [2, 1]
    model = job.module(0).net
    model.load_state_dict(torch.load(nodes.disks[0] / "last.ckpt", weights_only=True)["state_dict"])
    assert torch.equal(flat(model), saved[1])
    for first, _, weights in nodes.run(train):
        assert first == 6
        assert torch.equal(weights, whole[2])

    alone = Loop(job, 0)
    with pytest.warns(UserWarning, match="all ranks resume from the mean"), alone.run:
        assert alone.run.resume(nodes.disks[0] / "last.ckpt") == 6
    assert torch.equal(flat(alone.model), saved[1])
    dist.destroy_process_group()

    shutil.rmtree(nodes.disks[0])
    nodes.disks[0].mkdir()
    with pytest.raises(AssertionError, match=r"last\.ckpt does not exist on node 0"):
        nodes.run(train)


# ---------------------------------------------------------------------- one process


def parts():
    model = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1))
    return model, torch.optim.AdamW(model.parameters())


def backward(model, scale=lambda loss: loss):
    scale(model(next(iter(regression()))[0]).square().mean()).backward()


@pytest.mark.filterwarnings("error:.*lr_scheduler")
def test_the_model_and_the_optimizer_are_as_before_after_the_block():
    model, optimizer = parts()
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    step = optimizer.step
    with dopt.attach(model, optimizer, plans.gossip(order="cta")) as run:
        backward(copy.deepcopy(model))
        assert not run.engine.begun
        backward(model)
        optimizer.step()
        schedule.step()
        with pytest.raises(ValueError, match="belongs to another run"):
            dopt.attach(model, optimizer)
    assert optimizer.step is step
    assert not model._forward_pre_hooks
    assert all(p.untyped_storage().nbytes() == p.nbytes for p in model.parameters())
    with pytest.raises(RuntimeError, match="the run has ended"):
        run.state_dict()


def test_a_checkpoint_at_an_address(tmp_path):
    job, path = Job(plans.slow_link(4)), f"memory://{tmp_path}/last.ckpt"
    whole, resumed = Loop(job, 0).train(last=6), Loop(job, 0)
    whole.run.save(path)
    assert resumed.run.resume(path) == 6
    assert torch.equal(resumed.train(6).result(), whole.train(6).result())


def clips_first(run, model, optimizer):
    backward(model)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def clips_last(run, model, optimizer):
    backward(model)
    run.sync_gradients()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def scales(run, model, optimizer):
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0)
    backward(model, scaler.scale)
    scaler.step(optimizer)


def calls_layers(run, model, optimizer):
    backward(lambda x: model[1](model[0](x)))
    optimizer.step()


def adds_parameters(run, model, optimizer):
    optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(1))]})
    backward(model)
    optimizer.step()


@pytest.mark.parametrize(
    ("plan", "loop", "message"),
    [
        ("compressed_ddp", clips_first, r"clipped or scaled after run.sync_gradients"),
        ("distributed_lion", clips_last, r"clipped or scaled before run.sync_gradients"),
        ("slow_link", scales, "pass it as scaler"),
        (plans.gossip(order="cta"), calls_layers, r"begin steps with run.before_step"),
        (dopt.Plan([dopt.Sync()], corrections=[dopt.SAM(0.1)]), clips_last, r"needs optimizer.step\(closure\)"),
        (plans.local_sgd(1), adds_parameters, "a parameter that the model lacks"),
    ],
)
def test_loops_that_would_train_wrongly_are_refused(plan, loop, message):
    model, optimizer = parts()
    with pytest.raises(ValueError, match=message), dopt.attach(model, optimizer, plan) as run:
        loop(run, model, optimizer)
    assert "step" not in vars(optimizer)


@pytest.mark.parametrize(
    ("plan", "loop"), [("slow_link", clips_first), ("distributed_lion", clips_first), ("slow_link", calls_layers)]
)
def test_other_plans_take_these_loops(plan, loop):
    model, optimizer = parts()
    with dopt.attach(model, optimizer, plan) as run:
        loop(run, model, optimizer)
    assert run.engine.step == 1


def test_unsuitable_arguments_are_refused():
    model, optimizer = parts()
    dopt.attach(model, optimizer).finish()  # makes a process group
    with pytest.raises(ValueError, match="DistributedDataParallel communicates in every step"):
        dopt.attach(nn.parallel.DistributedDataParallel(model), optimizer)
    with pytest.raises(ValueError, match="SyncBatchNorm communicates"):
        dopt.attach(nn.Sequential(model, nn.SyncBatchNorm(1)), optimizer)
    with pytest.raises(ValueError, match="parameters that the model lacks"):
        dopt.attach(copy.deepcopy(model), optimizer)
    with pytest.raises(ValueError, match="did you mean 'slow_link'"):
        dopt.attach(model, optimizer, "slow_lnk")
    with pytest.raises(ValueError, match="evaluate='anchor'"):
        dopt.attach(model, optimizer, "gossip", evaluate="anchor")
