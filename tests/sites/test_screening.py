"""One bad machine cannot ruin the model, and no schedule is taken for one."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_dopt import plans
from lightning_dopt.sites.alone import Alone
from lightning_dopt.sites.features.untrained import keeper_of
from lightning_dopt.sites.screening import Screen
from lightning_dopt.strategies.machine.rates import scheduled_share
from lightning_dopt_command.store.log import Offer, Record
from tests.support.hosted_scripts import hosted
from tests.support.virtual_host import HostBucket, have_one_model, small, train_at_host
from tests.support.virtual_sites import Run

NEAR, AWAY = {}, {"outages": [(20, 50)]}


def walk(tensors, size=0.01):
    for name, tensor in tensors.items():
        if name != "buffer":
            tensor.add_(torch.randn_like(tensor), alpha=size)


def trained(fault, links=(NEAR, NEAR), steps=64, seconds=(1.0, 1.0), schedule=lambda step: 1.0):
    """Return a run in which the last machine calls ``fault`` after each step, and the largest value of its model."""
    torch.manual_seed(0)
    run = Run(plans.slow_link(), steps, tensors=lambda: small() | {"buffer": torch.ones(4)}, bucket=HostBucket())

    def train(number, tensors, step):
        walk(tensors, 0.01 * schedule(step))
        if tensors is run.sites[len(links) - 1].weights.tensors:
            fault(run.sites[len(links) - 1], tensors, step)

    run.train = train
    sites = train_at_host(run, seconds, links)
    assert have_one_model(run, sites)
    return run, float(torch.cat([tensor.flatten() for tensor in sites[0].anchors().values()]).abs().max())


def huge_steps(site, tensors, step):
    if 30 <= step < 36:
        walk(tensors, 10.0)


def always_huge(site, tensors, step):
    walk(tensors, 1.0)


def huge_write(site, tensors, step):
    if step == 31:
        walk(tensors, 100.0)
        site.overwritten()


def huge_buffer(site, tensors, step):
    if step == 33:
        tensors["buffer"].fill_(1e8)


FAULTS = {
    "some steps": (huge_steps, {}),
    "from the start": (always_huge, {}),
    "written weights": (huge_write, {}),
    "buffers": (huge_buffer, {}),
    "a slow machine": (huge_steps, {"seconds": (1.0, 3.0)}),
    "in its outage": (huge_steps, {"links": (NEAR, AWAY)}),
    "while the other is away": (huge_steps, {"links": (AWAY, NEAR)}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_one_bad_machine_of_two_is_left_out_and_named(name):
    fault, options = FAULTS[name]
    run, largest = trained(fault, **options)
    assert largest < 4
    assert any("the change of machine 1 is" in line and "times the usual size" in line for line in run.warnings)
    assert not any("the change of machine 0" in line for line in run.warnings)
    if fault is not always_huge:
        assert any(offer["name"] == "1" for record in run.records[-6:] for offer in record["counted"])


@pytest.mark.slow
@pytest.mark.parametrize("fault", [huge_steps, huge_write, huge_buffer])
def test_a_model_that_has_drifted_far_off_alone_is_not_merged(fault, monkeypatch):
    monkeypatch.setattr(Alone, "excess", lambda *_: 0.0)
    run, largest = trained(fault, (NEAR, AWAY))
    assert largest < 4
    assert any(line.startswith("machine 0") and "machine 1 is left out: outsized" in line for line in run.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"links": (NEAR, AWAY)}, {"seconds": (1.0, 6.0)}], ids=["", "alone", "slow"])
def test_one_nan_costs_one_change(options):
    spoiled = []

    def spread(site, tensors, step):
        if (step >= 31 and not spoiled) or any(tensor.isnan().any() for tensor in tensors.values()):
            spoiled.append(step)
            walk(tensors, math.nan)

    run, largest = trained(spread, **options)
    assert largest < 4
    assert sum("its change is left out: not finite" in line for line in run.warnings) == 1


def test_a_machine_that_was_reset_no_longer_supplies_the_moving_averages():
    offers = tuple(Offer(f"{number}-00000000", str(number), 8) for number in range(2))
    assert keeper_of(Record(8, offers=offers)).number == 0
    usual = Screen(None, [], 4).following([replace(offers[0], excess=100.0)])
    assert keeper_of(Record(8, offers=offers, usual=usual)).number == 1


SCHEDULES = {
    "warm-up": lambda step: (step - 1) / 20,
    "exponential warm-up": lambda step: 1e-4 * 1.18**step,
    "restart": lambda step: 1e-4 if 12 < step < 44 else 1.0,
}


@pytest.mark.slow
@pytest.mark.parametrize("links", [(NEAR,), (NEAR, AWAY)], ids=["one", "two"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_is_not_taken_for_a_fault(name, links):
    run, _ = trained(lambda *_: None, links, schedule=SCHEDULES[name])
    assert not [line for line in run.warnings if "change" in line or "dropped" in line]


@pytest.mark.slow
def test_a_jump_on_all_machines_counts_and_the_only_machine_of_a_run_is_believed_in_the_end():
    def jump(step):
        return 1.0 if step < 24 else 100.0

    assert not trained(lambda *_: None, schedule=jump)[0].warnings
    run, _ = trained(lambda *_: None, (NEAR,), steps=180, schedule=jump)
    assert any("times the usual size" in line for line in run.warnings)
    assert all(record["counted"] for record in run.records[-10:])


def test_only_a_rate_up_to_the_configured_one_is_an_excuse():
    head, body = torch.nn.Parameter(torch.ones(1)), torch.nn.Parameter(torch.ones(99), requires_grad=False)
    optimizer = torch.optim.SGD([head, body], 0.1)
    assert scheduled_share([optimizer]) == 0.1
    body.requires_grad = True
    for rate, share in [(0.001, 0.01), (0.1, 1.0), (100.0, 0.0)]:
        optimizer.param_groups[0]["lr"] = rate
        assert scheduled_share([optimizer]) == share


class Regression(LightningModule):
    """Jumps from a thousandth of its learning rate to all of it at step 24, and unfreezes a layer at step 36."""

    def __init__(self, bad_step=None):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(5)))
        self.net[0].requires_grad_(False)
        self.bad_step = bad_step

    def on_train_batch_start(self, *_):
        if self.global_step >= 36:
            self.net.requires_grad_(True)

    def training_step(self, batch):
        return (self.net(batch) - batch).square().mean() * (1e5 if self.global_step == self.bad_step else 1)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)
        schedule = torch.optim.lr_scheduler.ConstantLR(optimizer, 0.001, 24)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def fit(machine):
    module = Regression(bad_step=59 if machine.number else None)
    rows = torch.randn(8192, 8)
    machine.trainer(max_steps=80).fit(module, DataLoader(rows, 32))
    return float((module.net(rows) - rows).square().mean().detach())


@pytest.mark.slow
def test_a_single_machine_may_end_its_warm_up_with_a_jump_and_unfreeze(tmp_path):
    (only,) = hosted(fit, tmp_path, machines=1)
    assert "left out" not in only.said


@pytest.mark.slow
def test_a_bad_batch_costs_one_change_since_the_momentum_is_reset_too(tmp_path):
    healthy, bad = hosted(fit, tmp_path)
    assert healthy.result == bad.result < 1.0
    assert healthy.said.count("the change of machine machine1 is left out: outsized") == 1
    assert healthy.said.count("left out") == 1


def test_changes_of_fragments_with_different_sizes_are_compared_per_weight():
    def screen(usual, numel):
        return Screen(usual, [SimpleNamespace(numel=numel, buffers=False, pools=False)], rounds_per_period=1)

    def offer(numel, change):
        return Offer("0-00000000", "a", 8, samples=8, steps=8, norm=change * math.sqrt(numel), weight=1.0)

    usual = None
    for _ in range(4):
        usual = screen(usual, 16).following([offer(16, 0.01)])
    assert not screen(usual, 1_000_000).excess(offer(1_000_000, 0.01))
    assert screen(usual, 1_000_000).excess(offer(1_000_000, 10.0)) == pytest.approx(1000, rel=0.01)
