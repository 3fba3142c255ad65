"""Weights that require a gradient and that nothing steps are treated like frozen ones. Those that anything steps are trained."""

from __future__ import annotations

import os
from copy import deepcopy
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.testing import assert_close

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.sites.model import read_model
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.full import combinations
from tests.support.hosted_scripts import findings, hosted
from tests.support.trainer_tools import Regressor, adam, flat, quiet, regression, sgd, trainer

pytestmark = pytest.mark.slow
UPDATES = ["copy", "average", "replace"]
WAYS = ["by hand", "by hand, with zeros", "added", "set, then used", "never"]
PLANS = {
    "gossip": plans.gossip,
    "slow_link": partial(plans.slow_link, 4),
    "diloco": partial(plans.diloco, 4, outer_momentum=0.5),
    "powersgd": plans.powersgd,
    "one_bit_adam": partial(plans.one_bit_adam, 4),
}


class WithTarget(Regressor):
    """Sets a target network in one of three ways, and counts the steps in which it has other values than it was given."""

    def __init__(self, update, in_optimizer=False, frozen=False, optimizer=adam):
        super().__init__(optimizer=optimizer)
        self.update, self.in_optimizer, self.frozen = update, in_optimizer, frozen
        self.target = deepcopy(self.net).requires_grad_(not frozen)
        self.batches = self.disturbed = 0
        self.given = None

    def training_step(self, batch, batch_idx):
        self.batches += 1
        self.disturbed += self.batches > 16 and not torch.equal(self.given, flat(self.target))
        if self.update == "average":
            for slow, fast in zip(self.target.parameters(), self.net.parameters(), strict=True):
                slow.data.lerp_(fast.data, 0.1)
        elif batch_idx % 3 == 2 and self.update == "copy":
            self.target.load_state_dict(self.net.state_dict())
        elif batch_idx % 3 == 2:
            self.target = deepcopy(self.net).requires_grad_(not self.frozen)
        self.given = flat(self.target)
        # Outside of the optimizer, a target need not be detached.
        with torch.set_grad_enabled(self.update == "copy" and not self.in_optimizer):
            aim = self.target(batch[0])
        return self.loss(batch) + 0.1 * (self.net(batch[0]) - aim).square().mean()

    def configure_optimizers(self):
        return self.make(self.parameters() if self.in_optimizer else self.net.parameters())


class WithShift(Regressor):
    """Has a layer that begins outside of the optimizer, or without a gradient, and is trained in some other way."""

    def __init__(self, way):
        super().__init__()
        self.way = way
        self.shift = nn.Parameter(torch.zeros(4, 1))
        self.batches = 0

    def training_step(self, batch, batch_idx):
        self.batches += 1
        if self.way == "added" and self.batches == 3:
            self.optimizer.add_param_group({"params": [self.shift]})
        if self.way == "set, then used" and self.batches == 3:
            self.shift.data.fill_(3.0)
        if self.way == "set, then used" and self.batches < 14:
            return self.loss(batch)
        return self.loss((batch[0], batch[1] - batch[0] @ self.shift))

    def on_train_batch_end(self, *_):
        if self.way.startswith("by hand"):
            self.shift.data -= 0.1 * self.shift.grad
            self.zero_grad(set_to_none=self.way == "by hand")

    def configure_optimizers(self):
        self.optimizer = sgd(self.parameters() if self.way == "set, then used" else self.net.parameters())
        return self.optimizer


def with_trainer(plan, module, path=None, **options):
    made = trainer(dopt.ReplicaStrategy(plan), max_epochs=4, **options)
    made.fit(module, regression(96), regression(8), ckpt_path=path)
    return made.strategy.engine


def with_attach(plan, module, path=None):
    optimizer = module.configure_optimizers()
    with dopt.attach(module, optimizer, plan) as run:
        batches = list(regression(192, seed=run.global_rank))
        for step in range(run.resume(path) if path else 0, len(batches)):
            optimizer.zero_grad()
            run.before_step()
            module.training_step(batches[step], step).backward()
            optimizer.step()
            module.on_train_batch_end(None, None, step)
            if path and step == 30:
                run.save(path)
    return run.engine


def on_rank(world, work, *arguments):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    torch.manual_seed(0)
    return work(*arguments)


# ---------------------------------------------------------------------- fixed ranks


def as_frozen(loop, name, update):
    module, frozen = WithTarget(update), WithTarget(update, frozen=True)
    sent = [list(loop(PLANS[name](), each).parameters) for each in (module, frozen)]
    assert sent[0] == sent[1]
    assert torch.equal(flat(module), flat(frozen))


@pytest.mark.parametrize(
    ("loop", "name", "update"),
    combinations([with_trainer, with_attach], ["gossip", "slow_link", "diloco", "one_bit_adam"], UPDATES),
)
def test_a_target_in_no_optimizer_trains_as_if_it_were_frozen(ranks, loop, name, update):
    ranks(on_rank, 2, as_frozen, loop, name, update)


def in_optimizer(loop, name, update, optimizer):
    module = WithTarget(update, in_optimizer=True, optimizer=optimizer)
    engine = loop(PLANS[name](), module)
    assert all(name.startswith("net.") for name in engine.parameters)
    assert module.disturbed == 0
    return flat(module)


@pytest.mark.parametrize("optimizer", [adam, sgd])
@pytest.mark.parametrize(
    ("loop", "name", "update"),
    [
        *((loop, "slow_link", update) for loop in (with_trainer, with_attach) for update in UPDATES),
        *((with_trainer, name, "replace") for name in ("gossip", "powersgd")),
    ],
)
def test_a_target_in_the_optimizer_is_left_out_once_it_is_set(ranks, loop, name, update, optimizer):
    assert torch.equal(*ranks(on_rank, 2, in_optimizer, loop, name, update, optimizer))


class WithBaseline(Regressor):
    """Copies its network after each validation, when SGD has neither states nor gradients."""

    def __init__(self, from_start):
        super().__init__()
        self.baseline = deepcopy(self.net) if from_start else None

    def on_train_epoch_end(self):
        self.baseline = deepcopy(self.net)

    def configure_optimizers(self):
        return sgd([{"params": [weight]} for weight in self.parameters()])


def with_baseline(from_start):
    assert all(name.startswith("net.") for name in with_trainer(plans.gossip(), WithBaseline(from_start)).parameters)


@pytest.mark.parametrize("from_start", [True, False])
def test_a_baseline_may_be_replaced_between_epochs(ranks, from_start):
    ranks(on_rank, 2, with_baseline, from_start)


def resumed(folder):
    first, second, third, fourth = (WithTarget("copy", in_optimizer=True) for _ in range(4))
    with_trainer(plans.slow_link(4), first, callbacks=[ModelCheckpoint(folder, "saved", every_n_train_steps=30)])
    with_trainer(plans.slow_link(4), second, folder / "saved.ckpt")
    for module in (third, fourth):
        with_attach(plans.slow_link(4), module, folder / "saved.pt")
    assert second.batches < first.batches
    assert fourth.batches < third.batches
    assert_close([flat(second), flat(fourth)], [flat(first), flat(third)], rtol=0, atol=0)


def test_a_resumed_run_leaves_out_the_same_weights(ranks, tmp_path):
    ranks(on_rank, 2, resumed, tmp_path)


def sent_at_the_end(loop, name, way):
    return list(loop(PLANS[name](), WithShift(way)).parameters)


@pytest.mark.parametrize(
    ("loop", "name", "way"), combinations([with_trainer, with_attach], ["gossip", "slow_link"], WAYS)
)
def test_a_weight_is_sent_once_anything_steps_it(ranks, loop, name, way):
    for sent in ranks(on_rank, 2, sent_at_the_end, loop, name, way):
        assert ("shift" in sent) == (way != "never")


def beside_ddp():
    ours, plain = WithShift("by hand"), WithShift("by hand")
    with_trainer(plans.compressed_ddp(dopt.Identity()), ours)
    trainer(DDPStrategy(), max_epochs=4).fit(plain, regression(96))
    assert_close(flat(ours), flat(plain), rtol=0, atol=1e-6)


def test_an_update_by_hand_gets_the_gradients_of_ddp(ranks):
    ranks(on_rank, 2, beside_ddp)


def selected():
    plan = dopt.Plan([dopt.Sync(what=dopt.Parameters("net.*")), dopt.Sync(what=dopt.Parameters("target.*"))])
    assert "target.0.weight" in with_trainer(plan, WithTarget("copy")).parameters


def test_a_sync_that_selects_only_such_weights_sends_them(ranks):
    ranks(on_rank, 2, selected)


class OwnHeads(Regressor):
    """Each replica trains one head, and shrinks both after each step."""

    def __init__(self, number):
        super().__init__()
        self.number = number
        self.heads = nn.ModuleList([deepcopy(self.net), deepcopy(self.net)])

    def training_step(self, batch, batch_idx):
        return self.loss(batch) + (self.heads[self.number](batch[0]) - 3).square().mean()

    def on_train_batch_end(self, *_):
        for weight in self.heads.parameters():
            weight.data *= 0.9999


def own_heads():
    module = OwnHeads(int(os.environ["LOCAL_RANK"]))
    assert len(with_trainer(plans.slow_link(4), module).parameters) == len(list(module.parameters()))


def test_a_weight_that_one_rank_trains_stays(ranks):
    ranks(on_rank, 2, own_heads)


# ---------------------------------------------------------------------- hosted


def fit_hosted(machine, make, **options):
    module = make()
    machine.trainer(max_epochs=6, **options).fit(module, regression(96), regression(8))
    return module.cpu().state_dict(), getattr(module, "disturbed", 0)


def one_model(outcomes, folder):
    """Return the model with which all machines and the export end."""
    state, _ = outcomes[0].result
    for outcome in outcomes:
        assert "is left out" not in outcome.said
        assert_close(outcome.result, (state, 0), rtol=0, atol=0)
    assert_close(read_model(str(folder / "objects"))["state_dict"], state, rtol=0, atol=0)
    return state


@pytest.mark.parametrize(
    ("update", "in_optimizer", "mishap"),
    combinations(UPDATES, [False, True], [{"slower": 2}, {"late": 30}, {"crash_at": 30}]),
    ids=str,
)
def test_hosted_machines_keep_their_changes_and_their_targets(tmp_path, update, in_optimizer, mishap):
    make = partial(WithTarget, update, in_optimizer)
    outcomes = hosted(partial(fit_hosted, make=make), tmp_path, **mishap)
    state = one_model(outcomes, tmp_path)
    assert "state" not in findings(outcomes[0])
    trained = (state["net.0.weight"] - make().net[0].weight).norm()
    assert (state["target.0.weight"] - state["net.0.weight"]).norm() < trained / 2


@pytest.mark.parametrize("way", WAYS)
def test_hosted_rounds_have_a_weight_once_anything_steps_it(tmp_path, way):
    class Checks(WithShift):
        def on_train_end(self):
            tensors = self.trainer.strategy._rounds.tensors
            assert ("shift" in tensors.parameters.keys() - tensors.unstepped) == (way != "never")

    one_model(hosted(partial(fit_hosted, make=partial(Checks, way)), tmp_path), tmp_path)


def test_hosted_machines_get_the_heads_that_others_train(tmp_path):
    outcomes = hosted(lambda machine: fit_hosted(machine, partial(OwnHeads, machine.number)), tmp_path)
    module = OwnHeads(0)
    module.load_state_dict(one_model(outcomes, tmp_path))
    assert all(abs(head(torch.zeros(4)) - 3) < 0.5 for head in module.heads)


def test_hosted_machines_with_two_devices(tmp_path):
    def script(machine):
        strategy = dopt.SlowLinkStrategy(start_method="fork")
        return fit_hosted(machine, partial(WithTarget, "copy", True), strategy=strategy, devices=2)

    one_model(hosted(script, tmp_path, late=30), tmp_path)


# ---------------------------------------------------------------------- the mock GPU


@pytest.fixture
def device():
    yield from device_ranks(__name__)


def fixed_on_device(place):
    module = WithTarget("average", in_optimizer=True)
    made = place.trainer(dopt.SlowLinkStrategy(4), max_epochs=4)
    made.fit(module, regression(96))
    return module.disturbed


def hosted_on_device(_, folder):
    del os.environ["LOCAL_RANK"]  # each machine is a job of its own

    def script(machine):
        torch.ops.far.races()
        result = fit_hosted(machine, partial(WithTarget, "average", True), accelerator=DEVICE)
        assert torch.ops.far.races() == []
        return result

    return hosted(script, folder)


class TestOnDevice:
    pytestmark = MARKS

    def test_fixed_ranks(self, device):
        assert device.run(fixed_on_device, 2, DEVICE) == [0, 0]

    def test_hosted(self, device, tmp_path):
        one_model(*device.run(hosted_on_device, 1, DEVICE, tmp_path), tmp_path)
