"""A machine that would train something else is refused before its first step, and one that only differs as a machine joins."""

import os
from argparse import Namespace

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Subset, random_split

from tests.support.drawn_scripts import rows
from tests.support.hosted_scripts import hosted

pytestmark = pytest.mark.slow


class Model(LightningModule):
    def __init__(self, drop_path=0.0, num_steps=1, pooling_strategy="mean", per_device=8, jobs=0, owner="", args=None):
        super().__init__()
        self.save_hyperparameters()
        self.owner = owner
        self.net = nn.Linear(4, 1)
        self.extra = nn.Identity()
        self.make_optimizer = lambda parameters: torch.optim.SGD(parameters, 0.01)
        self.make_scheduler = lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.9)

    def training_step(self, batch):
        errors = (self.extra(self.net(batch[0])) - batch[1]).square() * (1 - self.hparams.drop_path)
        loss = getattr(errors, self.hparams.pooling_strategy)() / self.hparams["num_steps"]
        self.log("loss", loss, batch_size=self.hparams.per_device)
        return loss

    def validation_step(self, batch):
        self.training_step(batch)

    def configure_optimizers(self):
        optimizer = self.make_optimizer(self.parameters())
        return [optimizer], [self.make_scheduler(optimizer)]

    def loader(self, data):
        return DataLoader(data, self.hparams.per_device, shuffle=True, num_workers=self.hparams.jobs)


def fit(machine, steps=12, parts=None, attributes=(), trainer=(), **hyperparameters):
    module = Model(**hyperparameters)
    for name, value in dict(attributes).items():
        setattr(module, name, value)
    machine.trainer(max_steps=steps, **dict(trainer)).fit(module, *map(module.loader, parts or [rows()]))


def refusal(folder, script):
    host, other = hosted(script, folder, check=False, late=2)
    assert (host.status, other.status, other.batches) == (0, 1, [])
    return other.said.splitlines()[-1]


@pytest.mark.parametrize(
    ("other", "named"),
    [
        (
            {"drop_path": 0.5, "num_steps": 3},
            "drop_path is 0.5 here and 0 in the run, the hyperparameter num_steps is 3",
        ),
        ({"pooling_strategy": "sum"}, "pooling_strategy differs"),
        ({"args": Namespace(smoothing=0.1)}, "args.smoothing is 0.1 here and 0 in the run"),
        ({"attributes": {"extra": nn.Dropout(0.5)}}, "Dropout(p) is 0.5 here and 0.1 in the run"),
        ({"attributes": {"extra": nn.Tanh()}}, "is Tanh here and Dropout in the run"),
        ({"attributes": {"make_optimizer": lambda own: torch.optim.Adam(own, 0.01)}}, "optimizer is Adam here"),
        ({"attributes": {"make_optimizer": lambda own: torch.optim.SGD(own, 0.1)}}, "learning rate is 0.1 here"),
        ({"attributes": {"make_scheduler": lambda own: lr_scheduler.ExponentialLR(own, 0.5)}}, "(gamma) is 0.5 here"),
        ({"trainer": {"gradient_clip_val": 2.0}}, "Trainer(gradient_clip_val) is 2 here and 0 in the run"),
    ],
)
def test_a_machine_that_would_train_something_else_is_refused_by_name(tmp_path, other, named):
    usual = {"args": Namespace(smoothing=0), "attributes": {"extra": nn.Dropout(0.1)}}
    other = {**other, "attributes": usual["attributes"] | other.get("attributes", {})}
    assert named in refusal(tmp_path, lambda machine: fit(machine, **usual | (other if machine.number else {})))


def test_what_describes_a_machine_may_differ_whatever_its_name(tmp_path):
    def script(machine):
        number = machine.number
        args = Namespace(where=os.getcwd(), run_name=f"try {number}", chunk=4 + 4 * number, client=number)
        own = {"make_scheduler": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 100.5 + number)}
        fit(machine, per_device=4 + 4 * number, jobs=number, owner=f"user {number}", args=args, attributes=own)

    assert all("different script" not in outcome.said for outcome in hosted(script, tmp_path))


def module_in_file(folder, name, formula, size):
    """Each version has its own path and its own loader."""
    (folder / f"{name}.py").write_text(
        "from tests.support.lines import Line, points\n"
        "class Own(Line):\n"
        f" def forward(self, x):\n  self.place = '/data/{name}'\n  return {formula}\n"
        f" def train_dataloader(self):\n  return points(1.0, {size})\n"
    )
    return __import__(name).Own()


def test_other_code_is_refused_unless_it_only_loads_data_or_the_host_has_it_too(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)

    def start(steps, *formulas):
        def script(machine):
            name = f"version_{steps}_{machine.number}"
            module = module_in_file(tmp_path, name, formulas[machine.number], 1 + machine.number / 8)
            machine.trainer(max_steps=steps).fit(module)

        return hosted(script, tmp_path, check=False, late=steps - 12)[1]

    assert start(16, "self.layer(x)", "self.layer(x)").status == 0
    assert start(32, "2 * self.layer(x)", "2 * self.layer(x)").status == 0
    stale = start(48, "2 * self.layer(x)", "self.layer(x)")
    assert (stale.status, stale.batches) == (1, [])
    assert "the code of Own differs" in stale.said


def test_a_restart_is_not_refused_after_its_first_start_has_passed(tmp_path):
    _, other = hosted(lambda machine: fit(machine, steps=24, num_steps=1 + machine.start), tmp_path, crash_at=10)
    assert "warning: machine machine1 runs a different script" in other.said


def test_a_difference_on_purpose_is_allowed(tmp_path, monkeypatch):
    monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")
    _, other = hosted(lambda machine: fit(machine, num_steps=1 + machine.number), tmp_path)
    assert "warning: machine machine1 runs a different script" in other.said


def split(seed, data_seed=0, sizes=(144, 48)):
    return random_split(rows(data_seed), sizes, torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(
    "parts", [split, lambda number: split(0, sizes=[(176, 16), (144, 48)][number])], ids=["two seeds", "two sizes"]
)
def test_another_split_of_the_same_data_is_refused(tmp_path, parts):
    assert "split differently" in refusal(tmp_path, lambda machine: fit(machine, parts=parts(machine.number)))


@pytest.mark.parametrize(
    "parts",
    [
        lambda number: split(number, data_seed=number),
        lambda number: random_split(Subset(rows(), range(number, 192, 2)), [80, 16]),
    ],
    ids=["data of its own", "a half of one data set"],
)
def test_machines_may_split_rows_that_no_other_has(tmp_path, parts):
    hosted(lambda machine: fit(machine, parts=parts(machine.number)), tmp_path)
