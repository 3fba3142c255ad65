"""A saved configuration opens, and gets the present defaults in place of those of its release."""

import zipfile

import pytest
import yaml
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_dopt as dopt
from lightning_dopt.checkpoints.format import HEADER
from lightning_dopt.cli.training import DoptCLI
from lightning_dopt.outer import SGD, BoundedNesterov
from tests.releases import removed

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
        ("# lightning_dopt format 3\n", "outer_lr: 0.7, outer_momentum: 0.5", BoundedNesterov()),
        ("# lightning_dopt format 4\n", "sync_every: 4", BoundedNesterov()),
        (f"# {HEADER}\n", "outer_lr: 0.7, outer_momentum: 0.5", SGD(0.7, 0.5, nesterov=True)),
        (
            "",
            "outer: {class_path: BoundedNesterov, init_args: {roles: {'*.w': table}}}",
            BoundedNesterov(roles={"*.w": "table"}),
        ),
    ],
)
def test_a_saved_configuration_has_the_present_rule_unless_it_has_chosen_one(tmp_path, header, options, rule):
    first = opened(tmp_path, header + EIGHT.replace("sync_every: 8", options))
    again = opened(tmp_path, first.parser.dump(first.config))
    assert {sync.outer for cli in (first, again) for sync in cli.trainer.strategy.plan} == {rule}


@pytest.mark.slow
@pytest.mark.parametrize(("gain", "warns"), [(2.8, False), (2.0, True)])
def test_removed_gains_are_dropped_and_a_chosen_one_is_named(tmp_path, recwarn, gain, warns):
    options = f"ramp: 8, table_gain: 1.4, head_gain: 1.2, adapter_gain: {gain}"
    outer = f"outer: {{class_path: lightning_dopt.outer.BoundedNesterov, init_args: {{{options}}}}}"
    plan = opened(tmp_path, EIGHT.replace("sync_every: 8", outer)).trainer.strategy.plan
    assert {sync.outer for sync in plan} == {BoundedNesterov(ramp=8)}
    assert any("adapter_gain" in str(each.message) for each in recwarn) == warns


def frozen_strategy(tmp_path, name):
    """The other options of the file are those of a version of Lightning."""
    text = zipfile.ZipFile(removed.FILE).read(f"{name}.yaml").decode()
    trainer = {"strategy": yaml.safe_load(text)["trainer"]["strategy"], "logger": False}
    return opened(tmp_path, f"{text.splitlines()[0]}\n{yaml.safe_dump({'trainer': trainer})}").trainer.strategy


@pytest.mark.parametrize(("name", "evaluate"), [("planned", "auto"), ("planned_options", "consensus")])
def test_a_configuration_of_the_planner_runs_slow_link_with_its_other_options(tmp_path, name, evaluate):
    with pytest.warns(UserWarning, match="slow_link"):
        strategy = frozen_strategy(tmp_path, name)
    assert (type(strategy), strategy.plan) == (dopt.SlowLinkStrategy, dopt.plans.slow_link())
    assert strategy.evaluate == evaluate


def test_removed_and_moved_classes_of_a_configuration_become_the_present_ones(tmp_path):
    assert {type(sync.outer) for sync in frozen_strategy(tmp_path, "scaled_nesterov").plan} == {BoundedNesterov}
    assert isinstance(frozen_strategy(tmp_path, "short_name"), dopt.PipelineStrategy)
