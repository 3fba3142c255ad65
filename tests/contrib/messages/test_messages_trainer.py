"""The layer within a Trainer: trained under each strategy, predicting with agents as ranks, and on the pretended GPU."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt.contrib.messages import MACTAS, Handshake, LearnedGraph, Messages, contrastive_loss
from tests.contracts.subjects import EXACT, SUBJECTS
from tests.contracts.table import Run, flat
from tests.support.agent_messages import AGENTS, CHOICES, WIDTH, all_cases, assert_equal_forms, values
from tests.support.device_tools import DEVICE, MARKS, device_ranks, waits
from tests.support.full import FULL
from tests.support.trainer_tools import Regressor, on_ranks, quiet, regression, trainer

pytestmark = pytest.mark.slow


class Team(nn.Module):
    """Splits a vector among two agents, or takes that of one."""

    def __init__(self, drawn):
        super().__init__()
        self.exchange = Messages(dopt.Int8(), LearnedGraph(2, 1, gate=4) if drawn else Handshake(4, 2, 2))
        self.block = MACTAS(4, 1)

    def forward(self, x, world=None):
        x = x.view(len(x), -1, 4)
        return self.block(self.exchange(x, world=world).messages.sum(2), world).flatten(1)


def regressor(drawn):
    """At the usual rate of 0.1 it diverges, and the timing of an asynchronous strategy decides whether it overflows."""
    return Regressor(
        lambda: nn.Sequential(nn.Linear(4, 8), Team(drawn), nn.Linear(8, 1)), lambda p: torch.optim.SGD(p, lr=0.01)
    )


@pytest.mark.parametrize("name", SUBJECTS if FULL else [EXACT, "diloco", "sharded"])
def test_trains_under_each_strategy(name, tmp_path):
    subject = SUBJECTS[name]
    subject.skip_if_it_cannot_run()
    options = {"order": "first"} if subject.family == "bilevel" else {}  # fused attention has no second derivative

    def job(rank):
        quiet()
        ends = []
        for each in (subject, subject.peer) if subject.exact else (subject,):
            module = regressor(drawn=not subject.exact)
            with ExitStack() as contexts:
                Run(each, rank, tmp_path / "run", contexts, options).fit(module, max_epochs=1)
                ends.append(flat(module))
        return ends

    for ends in on_ranks(job, subject.ranks):
        assert ends[0].isfinite().all()
        assert not torch.equal(ends[0], flat(regressor(drawn=not subject.exact)))
        torch.testing.assert_close(ends[0], ends[-1], atol=1e-4, rtol=0)


class Predicts(Regressor):
    def predict_step(self, batch, batch_idx):
        own = self.net[0](batch[0]).view(-1, 2, 4)[:, self.global_rank]
        return self.net[1](own, self.trainer.strategy.world)


def test_a_trained_model_predicts_with_agents_as_ranks():
    def job(rank):
        quiet()
        module = Predicts(lambda: regressor(drawn=False).net)
        trainer(dopt.CompressedDDPStrategy(), max_steps=2).fit(module, regression())
        data, ledger = regression(8).dataset, lambda: module.net[1].exchange.ledger.bytes
        before = ledger()
        run = trainer(dopt.ReplicaStrategy(), use_distributed_sampler=False)
        (own,) = run.predict(module, DataLoader(data, 8))
        sent = ledger() - before
        with torch.no_grad():
            both = module.eval().net[:2](data.tensors[0])
        return own, both, sent, ledger() - before - sent

    first, second = on_ranks(job)
    torch.testing.assert_close(torch.cat([first[0], second[0]], 1), first[1])
    assert first[2] + second[2] == first[3] > 0


# ---------------------------------------------------------------------- the pretended GPU


def on_device(test):
    for mark in MARKS:
        test = mark(test)
    return test


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def steps(place):
    """Reads of the host in training steps, and whether all gradients are there."""
    x, reads = values().to(DEVICE).requires_grad_(), 0
    for choice in CHOICES.values():
        layer, block = Messages(dopt.Int4(), choice()).to(DEVICE), MACTAS(WIDTH, 2).to(DEVICE)
        before = waits()[0]
        contrastive_loss(block(layer(x).messages.sum(2))[:, None], agent=0).backward()
        reads += waits()[0] - before
        assert all(p.grad.isfinite().all() for p in (x, *layer.parameters(), *block.parameters()))
        assert layer.ledger.bytes > 0
    return reads


@on_device
def test_a_step_on_a_device_reads_no_number(device):
    assert device.run(steps, 1, DEVICE) == [0]


def both_forms(place):
    torch.distributed.init_process_group("nccl", rank=place.rank, world_size=place.size)
    world = dopt.ProcessGroupWorld()
    found = all_cases(world, DEVICE, ["none", "int4"])
    world.close()
    return found


@on_device
def test_ranks_on_a_device_equal_the_axis_on_the_cpu(device):
    assert_equal_forms(device.run(both_forms, AGENTS, DEVICE), all_cases(codecs=["none", "int4"]))
