"""A saved configuration means what it meant in its release."""

import pytest
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning_dopt.checkpoints.format import HEADER

from lightning_dopt.cli.training import DoptCLI
from lightning_dopt.outer import BoundedNesterov, ScaledNesterov

EIGHT = "trainer: {strategy: {class_path: lightning_dopt.strategies.slow_link.SlowLinkStrategy, init_args: {sync_every: 8}}}"


@pytest.fixture(autouse=True)
def no_arguments(monkeypatch):
    monkeypatch.setattr("sys.argv", ["dopt"])


def opened(tmp_path, text, kind=DoptCLI):
    (tmp_path / "config.yaml").write_text(text)
    return kind(BoringModel, args=["-c", str(tmp_path / "config.yaml")], run=False, seed_everything_default=False)


@pytest.mark.parametrize(
    ("header", "adapts"), [("# lightning_dopt format 4\n", True), (f"# {HEADER}\n", False), ("", False)]
)
def test_the_8_that_an_earlier_release_saved_does_not_fix_the_rounds(tmp_path, header, adapts):
    assert opened(tmp_path, header + EIGHT).trainer.strategy.plan.fit_link == adapts


@pytest.mark.slow
@pytest.mark.parametrize("kind", [DoptCLI, LightningCLI])
@pytest.mark.parametrize(("text", "adapts"), [(EIGHT, False), (EIGHT.replace("sync_every: 8", "within: 1"), True)])
def test_a_given_8_and_the_default_stay_apart_when_they_are_saved(tmp_path, kind, text, adapts):
    first = opened(tmp_path, text, kind)
    again = opened(tmp_path, first.parser.dump(first.config), kind)
    assert first.trainer.strategy.plan.fit_link == again.trainer.strategy.plan.fit_link == adapts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "options", "rule"),
    [
        ("# lightning_dopt format 4\n", "sync_every: 8", ScaledNesterov()),
        ("# lightning_dopt format 4\n", "sync_every: 4", ScaledNesterov(0.49)),
        (f"# {HEADER}\n", "sync_every: 4", BoundedNesterov()),
        (
            "",
            "outer: {class_path: BoundedNesterov, init_args: {roles: {'*.w': table}}}",
            BoundedNesterov(roles={"*.w": "table"}),
        ),
    ],
)
def test_a_saved_configuration_keeps_its_rule(tmp_path, header, options, rule):
    first = opened(tmp_path, header + EIGHT.replace("sync_every: 8", options))
    again = opened(tmp_path, first.parser.dump(first.config))
    assert {sync.outer for cli in (first, again) for sync in cli.trainer.strategy.plan} == {rule}
