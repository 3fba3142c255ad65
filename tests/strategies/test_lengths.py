"""The length of a schedule is read without a call of the user's function."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule
from torch.optim.lr_scheduler import LambdaLR

from lightning_dopt.strategies.base.lengths import ends_at, signature
from lightning_dopt.strategies.machine.schedules import hash_of

CALLS = []


def falling(step, total):
    CALLS.append(step)
    return 1 - step / total


class Falling:
    def __init__(self, total):
        self.total = total
        self.unused = 300

    def __call__(self, step):
        return falling(step, self.total)


class Module(LightningModule):
    def __init__(self, total):
        super().__init__()
        self.save_hyperparameters()

    def factor(self, step):
        return falling(step, self.hparams.total)


FUNCTIONS = {
    "closure": lambda total: lambda step: falling(step, total),
    "default": lambda total: lambda step, end=total: falling(step, end),
    "partial": lambda total: partial(falling, total=total),
    "object": Falling,
    "method": lambda total: Module(total).factor,
    "options": lambda total: (lambda given: lambda step: falling(step, given.total))(SimpleNamespace(total=total)),
    "key": lambda total: (lambda given: lambda step: falling(step, given["total"]))({"total": total}),
    "loader": lambda total: (lambda epochs, loader: lambda step: falling(step, epochs * len(loader)))(
        4, torch.utils.data.DataLoader(range(total // 4))
    ),
    "epochs": lambda total: (lambda epochs, steps: lambda step: falling(step, epochs * steps))(4, total // 4),
}


@pytest.mark.parametrize("make", FUNCTIONS.values(), ids=FUNCTIONS)
def test_the_length_and_the_hash_need_no_call(make):
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
    first, same, longer = (LambdaLR(optimizer, make(total)) for total in (600, 600, 1200))
    CALLS.clear()
    assert [ends_at(first, steps, 0.1) for steps in (300, 600, 1200)] == [False, True, False]
    assert hash_of([first]) == hash_of([same]) != hash_of([longer])
    assert not CALLS


def test_a_constant_of_the_formula_is_no_number_of_epochs():
    scheduler = LambdaLR(torch.optim.SGD([torch.zeros(1)], 0.1), partial(lambda step, end: 2.0 * step / end, end=80))
    assert [ends_at(scheduler, steps, 0.1) for steps in (80, 160)] == [True, False]


def test_a_function_that_asks_the_trainer_has_no_signature():
    trainer = SimpleNamespace(estimated_stepping_batches=10)
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
    assert signature(LambdaLR(optimizer, lambda step: step / trainer.estimated_stepping_batches)) is None
    assert signature(LambdaLR(optimizer, partial(falling, total=10)))[0] == 10


def test_the_signature_is_plain_data_that_a_checkpoint_can_hold():
    scheduler = LambdaLR(torch.optim.SGD([torch.zeros(1)], 0.1), FUNCTIONS["closure"](np.ceil(599.5)))
    assert [(type(number), number) for number in signature(scheduler)] == [(float, 600)]
