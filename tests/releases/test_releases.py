"""The two promises: public names keep their signatures, and the frozen files of every format continue to their weights."""

import inspect
import io
import json
import warnings
import zipfile
from functools import cache
from pathlib import Path

import pytest
import torch
import yaml
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_dopt as dopt
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.cli import DoptCLI
from tests.releases import families, names, states, upgrading
from tests.releases.archives import FROZEN
from tests.support.trainer_tools import on_ranks, quiet

FORMATS = range(FORMAT + 1)
pytestmark = [pytest.mark.smoke, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@cache
def frozen(version):
    return torch.load(
        io.BytesIO(zipfile.ZipFile(FROZEN / f"format{version}" / "states.zip").read("states.pt")), weights_only=True
    )


# ---------------------------------------------------------------------- programs


def test_public_names_keep_their_signatures():
    listed = json.loads(names.FILE.read_text())
    assert ":Engine.run" in listed
    if "parser_class" not in inspect.signature(LightningCLI).parameters:  # it has those of the installed Lightning
        del listed["cli:DoptCLI"]
    assert list(names.breaks(listed)) == []


@pytest.mark.parametrize(
    ("name", "then", "wrong"),
    [
        (":Gone", None, ["is gone"]),
        (":Every", ["n", "offset=0", "*phase=0"], ["phase is gone"]),
        (":Every", ["offset=0", "n"], ["offset has another position", "n has another position"]),
        (":Every", ["n", "offset=1"], ["offset has another default"]),
        (":Until", [], ["stop is new and required", "when is new and required"]),
        (":Every", ["n"], []),
    ],
)
def test_what_breaks_the_list_of_names(name, then, wrong):
    assert list(names.breaks({name: then})) == [f"{name}: {line}" for line in wrong]


def test_the_page_on_upgrading_is_made_from_the_table():
    assert upgrading.PAGE.read_text() == upgrading.page(), "run python -m tests.releases upgrading"


def test_the_version_is_written_alike_everywhere():
    root = Path(__file__).parents[2]
    assert f"\nversion: {dopt.__version__}\n" in (root / "CITATION.cff").read_text()
    assert f"\n## {dopt.__version__}" in (root / "CHANGELOG.md").read_text()


# ---------------------------------------------------------------------- stored files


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
        return [families.fit(name, tmp_path / str(version), resume=True) for version in versions]

    ends = on_ranks(job, family.ranks, timeout=110)
    for k, version in enumerate(versions):
        expected = json.loads((tmp_path / str(version) / "weights.json").read_text())
        for own, then in zip(ends, expected, strict=True):
            assert own[k] == pytest.approx(then, abs=1e-5), f"format {version}"


ENGINES = [(v, name) for v in FORMATS for name in states.ENGINES] + [(0, name) for name in states.ONLY_IN_FORMAT_0]
OTHER_DEFAULTS = {"bare codec", "gathered", "two phases", "sites", "pending", "extra"}


@pytest.mark.parametrize(("version", "name"), ENGINES)
def test_frozen_engines_continue_as_they_began_also_after_the_next_save(version, name):
    make, stored = (states.ENGINES | states.ONLY_IN_FORMAT_0)[name], frozen(version)["engines"][name]
    state = stored["states"]
    for _ in range(2):
        run = states.simulation(make())
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            states.load(run, state)
        told = [w for w in said if "continues as it began" in str(w.message)]
        assert bool(told) == (version == 0 and name in OTHER_DEFAULTS)
        state = states.save(run.run(4))
    torch.testing.assert_close(states.weights(run), stored["weights"], atol=1e-5, rtol=0)


@pytest.mark.parametrize("version", FORMATS)
def test_a_frozen_hub_keeps_its_rule(version):
    state = frozen(version)["hub"]
    for _ in range(2):
        hub = states.hub()
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            hub.load_state_dict(state)
        assert (hub.rule.when.slack, len(said)) == ((0.0, 1) if version == 0 else (0.25, 0))
        state = hub.state_dict()


@pytest.mark.parametrize("version", FORMATS)
@pytest.mark.parametrize("name", states.PICKLES)
def test_frozen_pickles_equal_what_the_call_makes(version, name):
    pickled = io.BytesIO(bytes(frozen(version)["pickles"][name].tolist()))
    loaded = torch.load(pickled, weights_only=torch.__version__ >= "2.6")
    assert loaded == states.PICKLES[name]()
    if name == "schedules":  # attributes that the constructor computes
        until, after = (sync.when for sync in loaded)
        assert (until.ends, until.when.period, after.begins, after.when.rate) == (4, 2, 4, 0.5)


@pytest.mark.slow
@pytest.mark.parametrize(("version", "name", "cli"), [
    *((0, name, cli) for name in states.configurations(0) for cli in (DoptCLI, LightningCLI)),
    *((version, "sync", DoptCLI) for version in FORMATS[1:]),
])  # fmt: skip
def test_frozen_configurations_mean_the_same_plan(version, name, cli, tmp_path, monkeypatch):
    quiet()
    monkeypatch.setattr("sys.argv", ["dopt"])
    text = frozen(version)["configurations"][name]
    strategy = yaml.safe_load(text)["trainer"]["strategy"]  # the other options are those of a version of Lightning
    (tmp_path / "config.yaml").write_text(json.dumps({"trainer": {"strategy": strategy, "logger": False}}))
    made = cli(BoringModel, run=False, args=["-c", str(tmp_path / "config.yaml")], seed_everything_default=False)
    assert made.trainer.strategy.plan == states.configurations(version)[name][1]
    again = made.parser.dump(made.config, skip_none=False)
    assert all((word in again) == (word in text) for word in ("peers:", "kappa:", " nu:"))
