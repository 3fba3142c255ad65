"""Machines get what DDP's first broadcast gives its ranks, as the run has it now, and end with one model."""

import copy
import shutil

import pytest
import torch
from lightning.pytorch import Callback, callbacks
from torch import nn

from lightning_dopt import attach
from lightning_dopt.sites import closing
from lightning_dopt.sites.model import read_model
from lightning_dopt_command.store.log import Offer
from tests.support.hosted_scripts import ddp, hosted
from tests.support.whole_models import Unseeded, assert_equal, assert_one_model, loader, loss_of, state_of

pytestmark = pytest.mark.slow


class WithTeacher(Unseeded):
    """Has random constants of each kind, a counter, and a frozen copy that follows the head."""

    def __init__(self):
        super().__init__()
        self.backbone[0].requires_grad_(False)
        self.teacher = copy.deepcopy(self.head).requires_grad_(False)
        self.register_buffer("order", torch.randperm(8))
        self.register_buffer("shift", torch.randn(8) / 10, persistent=False)
        self.register_buffer("updates", torch.tensor(0))
        self.seen = []

    def forward(self, inputs):
        return super().forward(inputs[:, self.order] + self.shift)

    def on_train_batch_start(self, *_):
        self.seen.append(state_of(self))

    def on_train_batch_end(self, *_):
        self.updates += 1
        for average, weights in zip(self.teacher.parameters(), self.head.parameters(), strict=True):
            average.data.lerp_(weights.data, 0.1)


def with_teacher(machine, steps=48):
    module = WithTeacher()
    machine.trainer(max_steps=steps).fit(module, loader())
    return {"state": state_of(module), "shift": module.shift, "seen": module.seen, "loss": loss_of(module)}


@pytest.fixture(autouse=True)
def _stores_in_every_period(monkeypatch):
    monkeypatch.setattr("lightning_dopt.sites.features.untrained.COST", float("inf"))


def test_ddp_gives_all_ranks_one_teacher_and_the_same_constants(tmp_path):
    first, second = (outcome.result for outcome in ddp(with_teacher, tmp_path))
    assert_equal(first, second)
    assert first["loss"] < 0.2


@pytest.mark.parametrize("options", [{}, {"late": 24}, {"slower": 3}, {"crash_at": 24}], ids=str)
def test_machines_without_a_seed_have_one_teacher_and_the_same_constants(tmp_path, options):
    outcomes = hosted(with_teacher, tmp_path, **options)
    first, second = (outcome.result for outcome in outcomes)
    assert_one_model(tmp_path, [first["state"], second["state"]])
    assert_equal(first["shift"], second["shift"])
    assert first["state"]["updates"] == 48
    assert first["loss"] < 0.2
    began = second["seen"][0]
    assert (began["updates"] > 0) == ("late" in options or "crash_at" in options)
    if "crash_at" not in options:
        assert "differ from the run's, such as 'backbone.0.weight'" in outcomes[1].said
        for name in ("teacher.weight", "order", "backbone.0.weight"):
            assert_equal(began[name], first["seen"][began["updates"]][name])


def test_a_continued_run_and_a_new_host_begin_with_the_last_teacher(tmp_path):
    last = hosted(with_teacher, tmp_path / "first")[0].result
    shutil.copytree(tmp_path / "first/machine1/dopt_run/own", tmp_path / "moved/machine0/dopt_run/own")
    for folder in ("first", "moved"):
        (outcome,) = hosted(lambda machine: with_teacher(machine, 56), tmp_path / folder, machines=1)
        assert_equal(outcome.result["seen"][0], last["state"])
        assert_equal(outcome.result["shift"], last["shift"])


@pytest.mark.parametrize("flag", ["buffer", "attribute", "manual"])
def test_a_late_machine_does_not_initialize_the_run_again(tmp_path, flag):
    class Initializes(Unseeded):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = flag != "manual"
            self.losses = []
            if flag == "buffer":
                self.register_buffer("initialized", torch.tensor(False))
            else:
                self.initialized = torch.tensor(False)

        def training_step(self, batch, index):
            self.losses.append(loss_of(self))
            if not self.initialized:
                self.backbone[0].weight.data.normal_(std=0.3)
                self.initialized.fill_(True)
                print("initializes")
            loss = super().training_step(batch, index)
            if flag == "manual":
                self.zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
            return loss

    def script(machine):
        torch.manual_seed(0)
        module = Initializes()
        machine.trainer(max_steps=64).fit(module, loader())
        return module.losses

    host, late = hosted(script, tmp_path, late=48)
    assert max(host.result[48:] + late.result) < 0.2 * host.result[0]
    assert ("initializes" in late.said) == (flag != "buffer")


@pytest.mark.parametrize(("others_write", "weights"), [(False, [1.0, 0.0]), (True, [0.5, 0.5])])
def test_a_newcomers_write_counts_only_if_all_have_written(others_write, weights):
    offers = [
        Offer("0-00000000", "a", 4, samples=1.0, written=others_write),
        Offer("1-00000000", "b", 4, samples=1.0, written=True, newcomer=True),
    ]
    assert [offer.weight for offer in closing.weighed(offers, 4, 4)] == weights


class OnPretrained(Unseeded):
    """Four megabytes are pretrained and frozen, although the optimizer has them."""

    def __init__(self, seed):
        super().__init__()
        self.base = nn.Parameter(torch.randn(1 << 20, generator=torch.Generator().manual_seed(seed)), False)
        self.register_buffer("order", torch.randperm(64))

    def pretrained_weights(self):
        return {"base": self.base.detach()}

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def averaging():
    if not hasattr(callbacks, "EMAWeightAveraging"):
        pytest.skip("Lightning has it since 2.6")
    return callbacks.EMAWeightAveraging(decay=0.9)


def test_an_equal_pretrained_base_is_never_stored_and_never_moves(tmp_path):
    ema = averaging()

    def script(machine):
        module = OnPretrained(0)
        machine.trainer([ema], max_steps=16).fit(module, loader())
        return state_of(module)

    first, second = hosted(script, tmp_path)
    assert_equal(first.result, second.result)
    assert_equal(first.result["base"], OnPretrained(0).base.data)
    assert sum(path.stat().st_size for path in (tmp_path / "objects").rglob("*") if path.is_file()) < 1 << 19


def test_an_equal_frozen_base_of_unknown_origin_is_not_downloaded(tmp_path):
    class Counts(OnPretrained):
        pretrained_weights = None

        def on_train_end(self):
            self.received = self.trainer.strategy._rounds.site.client.traffic.received

    def script(machine):
        module = Counts(0)
        machine.trainer(max_steps=16).fit(module, loader())
        return state_of(module), module.received

    states, received = zip(*(outcome.result for outcome in hosted(script, tmp_path)), strict=True)
    assert_one_model(tmp_path, states)
    assert max(received) < 1 << 19


def test_the_last_validation_sees_one_teacher(tmp_path):
    class Validates(WithTeacher):
        def validation_step(self, *_):
            self.validated = state_of(self)

    def script(machine):
        module = Validates()
        machine.trainer(max_steps=16).fit(module, loader(), loader(8))
        return module.validated

    assert_one_model(tmp_path, [outcome.result for outcome in hosted(script, tmp_path)])


def test_another_pretrained_base_is_named(tmp_path):
    def script(seed, steps):
        return lambda machine: machine.trainer(max_steps=steps).fit(OnPretrained(seed), loader())

    hosted(script(0, 4), tmp_path, machines=1)
    (refused,) = hosted(script(1, 8), tmp_path, machines=1, check=False)
    assert "the run has different frozen weights, such as 'base'" in refused.said
    assert refused.status
    assert not refused.batches


def test_weights_that_a_plain_loop_loads_after_its_last_step_are_exported(tmp_path):
    def script(machine):
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = attach(model, optimizer, "slow_link")
        for _ in run.steps(8):
            model(torch.ones(2, 4)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        nn.init.constant_(model.weight, 7.0)
        run.finish()
        return model.weight.detach()

    for outcome in hosted(script, tmp_path):
        assert outcome.result.eq(7.0).all()
    assert read_model(str(tmp_path / "objects"))["state_dict"]["weight"].eq(7.0).all()


class AverageByHand(Callback):
    averages = None

    def on_train_batch_end(self, trainer, module, *_):
        weights = state_of(module)
        self.averages = {name: (self.averages or weights)[name].lerp(weights[name], 0.1) for name in weights}

    def on_train_end(self, trainer, module):
        module.load_state_dict(self.averages)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("ema", {"slower": 3}),
        ("ema", {"late": 24}),
        ("swa", {"late": 24}),
        ("swa with norm", {}),
        ("swa with norm", {"slower": 3}),
        ("by hand", {}),
    ],
    ids=str,
)
def test_all_machines_end_with_one_average_over_time(tmp_path, kind, options):
    callback = callbacks.StochasticWeightAveraging(0.01, 4, 1)
    if kind == "ema":
        callback = averaging()
    elif kind == "by hand":
        callback = AverageByHand()

    class Notes(Unseeded):
        updates = None

        def on_train_batch_start(self, *_):
            if kind == "ema" and self.updates is None:
                self.updates = int(callback._average_model.n_averaged)

    def script(machine):
        torch.manual_seed(machine.number)
        module = Notes()
        if kind == "swa with norm":
            module.backbone.append(nn.BatchNorm1d(16))
        machine.trainer([callback], max_epochs=8).fit(module, loader(128))
        if kind == "by hand":
            average = callback.averages
        else:
            average = state_of(getattr(callback._average_model, "module", callback._average_model))
        return {"state": state_of(module), "average": average, "loss": loss_of(module), "updates": module.updates}

    first, second = (outcome.result for outcome in hosted(script, tmp_path, **options))
    assert_one_model(tmp_path, [first["state"], second["state"]])
    assert first["loss"] < 0.1
    # Before the epoch that measures BatchNorm, each machine loads its average, and the run takes their mean.
    tolerance = 0.02 if kind == "swa with norm" else 0.0
    torch.testing.assert_close(first["state"]["head.weight"], first["average"]["head.weight"], rtol=0, atol=tolerance)
    if kind == "ema" and "late" in options:
        assert second["updates"] > 0
