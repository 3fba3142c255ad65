"""After a fit, the Trainer and all that refers to it can be pickled and copied, as under DDP."""

from __future__ import annotations

import os
import pickle
from copy import deepcopy
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningDataModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, TQDMProgressBar
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader, WeightedRandomSampler

import lightning_dopt as dopt
from benchmarks.gpu.models import Classifier, loader
from tests.contracts.hosted_callbacks import CELLS
from tests.contracts.subjects import SUBJECTS, TwoLevels
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, flat, quiet, regression, trainer

pytestmark = pytest.mark.slow


class Data(LightningDataModule):
    def train_dataloader(self):
        samples = regression(48).dataset
        return DataLoader(samples, 4, sampler=WeightedRandomSampler(torch.ones(48), 48))

    def val_dataloader(self):
        return regression(16)


class Bilevel(TwoLevels, Regressor):
    pass


def options(folder):
    callbacks = [TQDMProgressBar(), ModelCheckpoint(folder, monitor="val_loss"), EarlyStopping("val_loss", patience=9)]
    return {"callbacks": callbacks, "max_epochs": 2, "enable_progress_bar": True, "logger": CSVLogger(folder)}


def copies_of(made):
    """Return a pickled and a copied Trainer. It refers to the module, the data module and the callbacks."""
    copies = [pickle.loads(pickle.dumps(made)), deepcopy(made)]
    for copy in copies:
        assert type(copy.strategy) is type(made.strategy)
        assert copy.global_step == made.global_step > 0
        assert copy.lightning_module is not made.lightning_module
        assert torch.equal(flat(copy.lightning_module), flat(made.lightning_module))
    return copies


def fit_and_copy(made, module):
    callbacks = list(made.callbacks)
    made.fit(module, Data())
    assert made.callbacks == callbacks
    assert type(made.train_dataloader) is type(made.val_dataloaders) is DataLoader
    return copies_of(made)


def on_rank(world, work, *arguments):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    work(*arguments)


def with_strategy(name, folder):
    subject = SUBJECTS[name]
    module = Bilevel() if subject.family == "bilevel" else Regressor(optimizer=subject.optimizer)
    if name in ("dadao", "zeroth_order"):
        module.make = partial(torch.optim.SGD, lr=0.01, weight_decay=0.01)
    with subject.around(folder) as around:
        fit_and_copy(trainer(subject.make(**around), subject.ranks, **options(folder)), module)


# Torch cannot pickle sharded modules, and the contract gives the module of `sequence_parallel` a local function.
WHOLE = [name for name, each in SUBJECTS.items() if each.family not in ("sharded", "tensor", "flexdemo", "sequence")]


@pytest.mark.parametrize("name", WHOLE)
def test_every_strategy(name, tmp_path, ranks):
    SUBJECTS[name].skip_if_it_cannot_run()
    ranks(on_rank, SUBJECTS[name].ranks, with_strategy, name, tmp_path)


def with_callback(name, folder):
    os.chdir(folder)
    callback = CELLS[name].make()
    strategy = {
        "ClientErrors": dopt.ReplicaStrategy(dopt.plans.fedce(4, errors="plus")),
        "AdaptiveBatch": dopt.DiLoCoStrategy(4),
    }
    made = trainer(
        strategy.get(name, "compressed_ddp"),
        max_steps=30,
        callbacks=[callback],
        logger=CSVLogger(folder),
        enable_progress_bar=name == "Progress",
        enable_checkpointing=True,
    )
    if name in ("Diff2", "Teleport"):  # which need SGD, one batch in an epoch, and ReLU
        made.fit(Regressor(lambda: nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1))), regression(8))
    else:
        made.fit(Classifier(norm=False), loader(60), loader(2, seed=1))
    copies_of(made)


@pytest.mark.parametrize("name", CELLS)
def test_every_callback(name, tmp_path, ranks):
    ranks(on_rank, 2, with_callback, name, tmp_path)


def train_on(name, folder):
    made = trainer(SUBJECTS[name].make(), **options(folder))
    ends = []
    for each in [*fit_and_copy(made, Regressor()), made]:
        torch.manual_seed(0)
        each.fit_loop.max_epochs = 3
        each.fit(each.lightning_module, Data())
        assert each.global_step == 18
        ends.append(flat(each.lightning_module))
    torch.testing.assert_close(ends[:2], [ends[2]] * 2, rtol=0, atol=0)


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["gossip", "compressed_ddp", "slow_link"])
def test_a_copy_trains_on_like_the_trainer_itself(name, tmp_path, ranks):
    ranks(on_rank, 2, train_on, name, tmp_path)


def test_the_process_that_has_started_the_ranks():
    made = trainer(dopt.GossipStrategy(start_method="fork"), max_steps=2)
    made.fit(Regressor(), regression())
    assert pickle.loads(pickle.dumps(made)).strategy.plan == made.strategy.plan
    assert made.strategy.launcher.procs


def test_hosted_machines(tmp_path):
    def script(machine):
        fit_and_copy(machine.trainer(**options("saved")), Regressor())

    hosted(script, tmp_path)
