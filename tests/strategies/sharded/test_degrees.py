"""Three degrees of sharding against DDP, and the bytes of each level."""

from __future__ import annotations

import os

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.strategies import DDPStrategy
from torch import nn

import lightning_dopt as dopt
from tests.contracts.table import flat
from tests.support.trainer_tools import Regressor, adam, quiet, regression, trainer
from tests.support.versions import SHARDS

pytestmark = [pytest.mark.slow, SHARDS]
STEPS, BATCHES = 2, 3


class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(4 if k == 0 else width, width) for k in range(3))
        self.used = (0, 1, 2)

    def forward(self, x):
        for k in self.used:
            x = self.blocks[k](x).tanh()
        return x.mean(1, keepdim=True)


class Uneven(Callback):
    """The last batch of a step leaves a block out, and ranks differ in the first; a hook changes weights between batches."""

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        odd = trainer.global_rank % 2
        module.net.used = ((0, 1 + odd), (0, 1, 2), (0, 2))[batch_idx % BATCHES]
        if batch_idx == 1:
            module.net.blocks[0].weight.data.mul_(0.5)


def fit(world, strategy, width, callbacks=()):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    options = {"max_steps": STEPS, "accumulate_grad_batches": BATCHES, "gradient_clip_val": 0.1}
    made = trainer(strategy, world.size, callbacks=list(callbacks), **options)
    module = Regressor(lambda: Net(width), adam)
    made.fit(module, regression(4 * STEPS * BATCHES * world.size))
    return flat(module), made.strategy


def next_to_ddp(world, weights, gradients):
    ours = dopt.ShardedStrategy(weight_degree=weights, gradient_degree=gradients, timeout=40)
    return [fit(world, strategy, 7, [Uneven()])[0] for strategy in (ours, DDPStrategy(find_unused_parameters=True))]


@pytest.mark.parametrize(("n", "weights", "gradients"), [(6, 2, 3), (2, 1, 1)])
def test_steps_are_those_of_ddp(n, weights, gradients, ranks):
    torch.testing.assert_close(*ranks(next_to_ddp, n, weights, gradients)[-1], rtol=0, atol=2e-6)


def sent(world, options):
    _, strategy = fit(world, dopt.ShardedStrategy(**options), 12)
    return {label: entry.bytes / STEPS for label, entry in strategy.ledger.entries.items() if entry.bytes}


def test_only_one_gather_and_one_sum_of_a_step_leave_the_groups(ranks):
    model = sum(p.nbytes for p in Net(12).parameters())
    assert ranks(sent, 6, {"weight_degree": 2, "gradient_degree": 3})[0] == {
        "weights": model * 5 / 6,
        "secondary": (2 * BATCHES - 1) * model / 2,
        "gradients_within": BATCHES * model * 2 / 3,
        "gradients": model / 6,
    }


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"weight_degree": 3}, r"weight_degree=3\): must divide the number of ranks, 4"),
        ({"gradient_degree": 4}, "into several groups"),
        ({"gradient_degree": 2, "between": "diloco"}, "take the place of between"),
    ],
)
def test_degrees_that_cannot_work_are_refused(options, words):
    with pytest.raises(ValueError, match=words):
        trainer(dopt.ShardedStrategy(**options), 4)
