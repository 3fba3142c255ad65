"""One small job for all loops, and its result under Lightning's Trainer."""

from __future__ import annotations

import warnings
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import direct
from tests.support.trainer_tools import Regressor, Trace, adam, flat, regression, sgd, trainer

STEPS = 11


def net():
    """With buffers, and with a frozen layer as under LoRA."""
    layers = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))
    layers[3].requires_grad_(False)
    return layers


@dataclass
class Job:
    plan: Any
    accumulate: int = 1
    clip: float | None = None
    optimizer: Any = adam
    fp16: bool = False
    steps: int = STEPS

    def module(self, rank):
        """Each rank has other weights."""
        return Regressor(net, self.optimizer, seed=1 + rank)

    def batches(self, rank):
        """With float16 one batch of rank 1 overflows."""
        found = list(regression(4 * self.steps * self.accumulate, seed=rank))
        if self.fp16 and rank == 1:
            found[2][1] *= 1e4
        return found

    def scaler(self):
        return torch.amp.GradScaler("cpu", init_scale=256.0, enabled=self.fp16)

    def precision(self, kind=MixedPrecision):
        return kind("16-mixed", "cpu", self.scaler()) if self.fp16 else None

    def expected(self, rank):
        """The weights and buffers after ``Trainer.fit``."""
        module = self.module(rank)
        fit = trainer(
            dopt.ReplicaStrategy(plan=self.plan),
            dist.get_world_size(),
            max_steps=self.steps,
            accumulate_grad_batches=self.accumulate,
            gradient_clip_val=self.clip,
            use_distributed_sampler=False,
            plugins=self.precision(),
        )
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            fit.fit(module, DataLoader(self.batches(rank), batch_size=None))
        return flat(module)


JOBS = {
    "slow_link": Job("slow_link"),
    "pinned, accumulated, clipped": Job(plans.slow_link(4), accumulate=2, clip=0.3),
    "diloco": Job(plans.diloco(3)),
    "compressed gradients, accumulated, clipped": Job("compressed_ddp", accumulate=2, clip=0.3),
    "gossip before the forward pass": Job(plans.gossip(order="cta"), optimizer=sgd),
    "gradient tracking": Job(plans.gossip(correction="gradient_tracking"), optimizer=sgd),
    "steps by the plan": Job("distributed_lion"),
    "optimizer states": Job(plans.desloc(2, {"exp_avg": 4, "exp_avg_sq": 4})),
    "float16, local steps": Job(plans.slow_link(4), clip=0.3, fp16=True),
    "float16, gradients": Job("compressed_ddp", clip=0.3, fp16=True),
}


def fit_epochs(prepare=lambda trainer: trainer, checkpoint=None, callbacks=(), **options):
    """The weights after four epochs of five steps on two ranks, and the first step that this fit has taken."""
    module, trace = Regressor(net, adam), Trace()
    fit = prepare(trainer(dopt.SlowLinkStrategy(4), max_epochs=4, callbacks=[*callbacks, trace], **options))
    fit.fit(module, regression(40), ckpt_path=checkpoint)
    return flat(module), min(trace.rows)


@contextmanager
def collectives():
    """Count the calls of ``torch.distributed`` that wait for other ranks, by name."""
    calls = Counter()
    names = ("all_reduce", "all_gather", "all_gather_into_tensor", "all_gather_single", "broadcast", "barrier")

    def counted(name, function):
        def call(*args, **options):
            calls[name] += not options.get("async_op")
            return function(*args, **options)

        return call

    with ExitStack() as stack:
        for name in filter(lambda name: hasattr(dist, name), names):
            stack.enter_context(mock.patch.object(dist, name, counted(name, getattr(dist, name))))
        stack.enter_context(mock.patch.object(direct, "gather", counted("gather", direct.gather)))
        yield calls


@contextmanager
def said():
    """Collect the texts of warnings. The list is filled when the block ends."""
    lines = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield lines
    lines += [str(each.message) for each in caught]


class Model(Regressor):
    """With the names of a :class:`Regressor`, for loops that call the model."""

    def forward(self, x):
        return self.net(x)


def at_site(folder, name="a", **options):
    """The options of a machine that waits for all others, and skips no step."""
    return {"url": folder, "site_options": {"name": name, "pace": False, "grace": 600.0} | options}


def half_as_fast(monkeypatch):
    """Let a site find that another one takes two steps for each of its own."""
    monkeypatch.setattr(
        "lightning_dopt.sites.closing.fastest",
        lambda offers: max(offer.step_seconds for offer in offers) / 2,
    )
