"""Hosted machines send the messages that fixed ranks send: one bit suits the weights, and spares a learning rate of zero."""

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt.sites.model import read_model
from lightning_dopt.sync.ladder import codec_of, rotating_codec
from tests.support.hosted_scripts import ddp, hosted
from tests.support.trainer_tools import Regressor, adam, regression

pytestmark = pytest.mark.slow


class WithoutRate(Regressor):
    """Its first bias has a learning rate of zero before a step."""

    until = 100

    def configure_optimizers(self):
        weight, bias, *others = self.parameters()
        return torch.optim.Adam([{"params": [bias], "lr": 0.0}, {"params": [weight, *others]}], lr=0.01)

    def on_train_batch_start(self, *_):
        if self.global_step >= self.until:
            self.trainer.optimizers[0].param_groups[0]["lr"] = 0.01


def fit(machine, module, **options):
    trainer = machine.trainer(strategy=dopt.SlowLinkStrategy(4, bits=1), max_steps=16, **options)
    trainer.fit(module, regression(128))
    return dict(module.state_dict())


def assert_exported(folder, outcomes):
    stored = read_model(str(folder / "objects"))["state_dict"]
    for outcome in outcomes:
        for name, value in outcome.result.items():
            assert torch.equal(stored[name].to(value.dtype), value)


@pytest.mark.parametrize(
    ("run", "until", "stays"),
    [(ddp, 100, True), (hosted, 100, True), (hosted, 8, False)],
)
def test_signs_spare_a_parameter_while_it_has_no_learning_rate(tmp_path, monkeypatch, run, until, stays):
    monkeypatch.setattr(WithoutRate, "until", until)
    outcomes = run(lambda machine: fit(machine, WithoutRate()), tmp_path)
    start = WithoutRate().state_dict()
    for outcome in outcomes:
        unmoved = [name for name in start if torch.equal(start[name], outcome.result[name])]
        assert unmoved == ["net.0.bias"] * stays
    if run is hosted:
        assert_exported(tmp_path, outcomes)


@pytest.mark.parametrize(
    ("run", "precision", "codec"),
    [
        (ddp, "bf16-true", rotating_codec()),
        (hosted, "bf16-true", rotating_codec()),
        (hosted, "32-true", codec_of(1)),
    ],
)
def test_one_bit_rotates_weights_of_16_bits(tmp_path, run, precision, codec):
    class Checked(Regressor):
        def on_train_batch_end(self, *_):
            strategy = self.trainer.strategy
            parts = strategy._rounds.site.layout.fragments if run is hosted else strategy.engine.runners
            assert [part.sync.codec for part in parts] == [codec, codec]

    def script(machine):
        return fit(machine, Checked(optimizer=adam), precision=precision)

    outcomes = run(script, tmp_path)
    if run is hosted:
        assert_exported(tmp_path, outcomes)
