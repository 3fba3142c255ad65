"""The second promise: the frozen files of every format open whole, and continue by the present rules."""

import io
import json
import warnings
import zipfile
from functools import cache
from pathlib import Path

import pytest
import torch
import yaml
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_dopt as dopt
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.cli import DoptCLI
from tests.releases import families, states
from tests.releases.archives import FROZEN
from tests.support.trainer_tools import on_ranks, quiet

FORMATS = range(FORMAT + 1)
pytestmark = pytest.mark.smoke


@cache
def frozen(version):
    return torch.load(
        io.BytesIO(zipfile.ZipFile(FROZEN / f"format{version}" / "states.zip").read("states.pt")), weights_only=True
    )


def test_the_version_is_written_alike_everywhere():
    root = Path(__file__).parents[2]
    assert f"\nversion: {dopt.__version__}\n" in (root / "CITATION.cff").read_text()
    assert f"\n## {dopt.__version__}" in (root / "CHANGELOG.md").read_text()


OTHER_PLANS_OF_FAMILIES = {"replica", "hyperparameters", "pipeline", "bilevel"}
"""In format 0, the same call has made another plan, whose own state begins again."""


@pytest.mark.slow
@pytest.mark.parametrize("name", families.FAMILIES)
def test_frozen_checkpoints_end_at_the_weights_of_their_run(name, tmp_path):
    family = families.FAMILIES[name]
    if name == "elastic":
        pytest.importorskip("torchft")
    if torch.__version__ < "2.6" and name.startswith("sharded"):
        pytest.skip("a later torch.distributed.checkpoint has written the folders")
    versions = FORMATS[family.since :]
    for version in versions:
        zipfile.ZipFile(FROZEN / f"format{version}" / f"{name}.zip").extractall(tmp_path / str(version))

    def job(rank):
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*continues from its mean model")  # each replica must keep its own
            return [families.fit(name, tmp_path / str(version), resume=True) for version in versions]

    ends = on_ranks(job, family.ranks, timeout=110)
    for k, version in enumerate(versions):
        expected = json.loads((tmp_path / str(version) / "weights.json").read_text())
        for own, then in zip(ends, expected, strict=True):
            if version == 0 and name in OTHER_PLANS_OF_FAMILIES:
                assert families.loss(name, own[k]) < 1.5 * families.loss(name, then)
            else:
                assert own[k] == pytest.approx(then, abs=1e-5), f"format {version}"


ENGINES = [(v, name) for v in FORMATS for name in states.ENGINES] + [(0, "kappa")]
OTHER_PLANS = {"bare codec", "sites", "pending", "extra", "kappa"}
"""In format 0, the same call has made another plan."""
OTHER_TRANSPORTS = {"gathered", "two phases"}


def loaded(name, state):
    """Return a run that has loaded a state, and what it has said."""
    run = states.simulation((states.ENGINES | states.ONLY_IN_FORMAT_0)[name]())
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        states.load(run, state)
    return run, [str(each.message) for each in said]


@pytest.mark.parametrize(("version", "name"), ENGINES)
def test_frozen_engines_open_whole_and_continue_with_the_plan_of_a_new_run(version, name):
    stored = frozen(version)["engines"][name]
    run, said = loaded(name, stored["states"])
    for (weights, optimizer, _), own, engine in zip(stored["states"], states.save(run), run.engines, strict=True):
        torch.testing.assert_close([own[0], own[1]["state"]], [weights, optimizer["state"]], rtol=0, atol=0)
        assert engine.step == families.SAVED
    begins_again = version == 0 and name in OTHER_PLANS
    assert ["begin" in line for line in said] == [True] * begins_again
    start = states.weights(run)

    run, said = loaded(name, states.save(run.run(4)))
    assert not said
    end = states.weights(run.run(4))
    if begins_again or (version == 0 and name in OTHER_TRANSPORTS):
        assert (end - stored["weights"]).norm() < 0.7 * (start - stored["weights"]).norm()
    else:
        torch.testing.assert_close(end, stored["weights"], atol=1e-5, rtol=0)


@pytest.mark.parametrize("version", [0, FORMAT - 1, FORMAT])
def test_no_stored_engine_continues_under_a_plan_that_sends_other_tensors(version):
    with pytest.raises(ValueError, match="another plan"):
        loaded("gathered", frozen(version)["engines"]["bare codec"]["states"])


@pytest.mark.parametrize("version", FORMATS)
def test_a_frozen_hub_continues_with_the_present_rule(version):
    hub = states.hub()
    hub.load_state_dict(frozen(version)["hub"])
    assert hub.rule == states.hub().rule
    assert hub.state_dict()["identity"] == states.hub().state_dict()["identity"]


@pytest.mark.parametrize("weights_only", [True, False])
@pytest.mark.parametrize("version", FORMATS)
@pytest.mark.parametrize("name", states.PICKLES)
def test_frozen_pickles_equal_what_the_call_makes(version, name, weights_only):
    pickled = io.BytesIO(bytes(frozen(version)["pickles"][name].tolist()))
    found = torch.load(pickled, weights_only=weights_only and torch.__version__ >= "2.6")
    assert found == states.PICKLES[name]()
    if name == "schedules":  # attributes that the constructor computes
        until, after = (sync.when for sync in found)
        assert (until.ends, until.when.period, after.begins, after.when.rate) == (4, 2, 4, 0.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "name"), [*((0, name) for name in states.configurations(0)), *((v, "sync") for v in FORMATS[1:])]
)
def test_frozen_configurations_mean_the_same_plan(version, name, tmp_path, monkeypatch):
    quiet()
    monkeypatch.setattr("sys.argv", ["dopt"])
    text = frozen(version)["configurations"][name]
    strategy = yaml.safe_load(text)["trainer"]["strategy"]  # the other options are those of a version of Lightning
    (tmp_path / "config.yaml").write_text(json.dumps({"trainer": {"strategy": strategy, "logger": False}}))
    made = DoptCLI(BoringModel, run=False, args=["-c", str(tmp_path / "config.yaml")], seed_everything_default=False)
    assert made.trainer.strategy.plan == states.configurations(version)[name][1]
    again = made.parser.dump(made.config, skip_none=False)
    assert not any(word in again for word in ("peers:", "kappa:", " nu:"))
