"""The second promise for runs of sites: a store and its sites' checkpoints continue as their release continued them."""

import json
import shutil
import zipfile
from functools import partial
from pathlib import Path

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt.sites.model import read_model
from lightning_dopt_command.overview.commands import command
from tests.releases import fine_tunes, hosted, scripts, sites
from tests.support import hosted_scripts
from tests.support.relayed_ranks import machines as machines
from tests.support.relayed_ranks import results_of
from tests.support.virtual_host import small
from tests.support.virtual_sites import Run
from tests.support.virtual_store import run_virtually

pytestmark = [pytest.mark.slow, pytest.mark.smoke]
pytest.importorskip("cryptography")

BY_PROCESSOR = {"net.1.bias": 0.1, "net.2.running_mean": 0.03, "net.2.running_var": 1e-3}
"""Wider tolerances. BatchNorm cancels the bias before it, so its gradient is rounding noise, which Adam turns into steps."""


def tensors(states):
    return [{name: torch.tensor(values) for name, values in state.items()} for state in states]


def test_a_sealed_run_with_the_default_plan_continues_to_the_weights_of_its_release(tmp_path):
    zipfile.ZipFile(sites.FILE).extractall(tmp_path)
    expected = json.loads((tmp_path / "weights.json").read_text())
    for found, stored in zip(tensors(sites.fit(tmp_path, resume=True)), tensors(expected), strict=True):
        assert found.keys() == stored.keys()
        for name in stored:
            torch.testing.assert_close(found[name], stored[name], rtol=0, atol=BY_PROCESSOR.get(name, 1e-5))


@pytest.mark.parametrize("release", fine_tunes.RELEASES)
@pytest.mark.parametrize("name", fine_tunes.SITES)
def test_fine_tunes_continue_to_the_weights_of_their_release(name, release, tmp_path):
    zipfile.ZipFile(fine_tunes.FILES_OF_SITES[release]).extractall(tmp_path)
    expected = json.loads((tmp_path / "weights.json").read_text())[name]
    found = sites.fit(tmp_path / name, resume=True, **fine_tunes.SITES[name])
    torch.testing.assert_close(tensors(found), tensors(expected), rtol=0, atol=1e-5)


def test_its_export_is_the_model_of_its_newest_round(tmp_path, monkeypatch):
    zipfile.ZipFile(sites.FILE).extractall(tmp_path)
    monkeypatch.setenv("DOPT_SECRET", sites.SECRET)
    model, saved = read_model(str(tmp_path / "run")), torch.load(tmp_path / "a" / "last.ckpt")["state_dict"]
    assert model["step"] == 16
    floats = [name for name, value in saved.items() if value.is_floating_point()]
    torch.testing.assert_close([model["state_dict"][name] for name in floats], [saved[name] for name in floats])


def test_a_hosted_run_of_format_2_is_exported_and_continued(tmp_path):
    zipfile.ZipFile(hosted.FILE).extractall(tmp_path)
    expected, model = json.loads((tmp_path / "model.json").read_text()), read_model(str(tmp_path / "run"))
    assert model["step"] == expected["step"]
    torch.testing.assert_close([model["state_dict"]], tensors([expected["weights"]]))

    run = Run(plans.slow_link(), expected["step"] + 20, tensors=small)
    for file in filter(Path.is_file, (tmp_path / "run").rglob("*")):
        run.bucket.write(file.relative_to(tmp_path / "run").as_posix(), file.read_bytes())
    site = run_virtually(run.site(0))
    assert site.skipped >= expected["step"]
    assert site.head.reached == run.steps


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("format3", scripts.Regression),
        ("format4", scripts.Regression),
        ("format4_target", scripts.WithTarget),
        ("format5", scripts.Regression),
        ("format5_target", scripts.WithTarget),
        ("format6", scripts.Regression),
        ("format6_target", scripts.WithTarget),
        ("0.7.0", scripts.Regression),
        ("format7", scripts.Regression),
        ("format7_target", scripts.WithTarget),
    ],
)
def test_a_hosted_script_is_exported_and_resumes_from_its_machines_checkpoints(name, make, tmp_path):
    zipfile.ZipFile(scripts.archive(name)).extractall(tmp_path)
    expected, model = json.loads((tmp_path / "model.json").read_text()), read_model(str(tmp_path / "objects"))
    assert model["step"] == expected["step"]
    torch.testing.assert_close([model["state_dict"]], tensors([expected["weights"]]), check_dtype=False)

    host, other = hosted_scripts.hosted(partial(scripts.script, make=make), tmp_path, slower=2)
    for outcome in (host, other):
        assert "Restored all states" in outcome.said
        assert outcome.batches[0].step >= expected["step"]
        assert outcome.result[1] == scripts.EPOCHS
    torch.testing.assert_close(host.result[0], other.result[0], rtol=0, atol=0)


def test_a_new_machine_takes_the_low_rank_layers_of_an_earlier_run(tmp_path):
    zipfile.ZipFile(scripts.archive("format5_low_rank")).extractall(tmp_path)
    shutil.rmtree(tmp_path / "machine1")
    host, new = hosted_scripts.hosted(partial(scripts.script, make=scripts.Factored), tmp_path)
    assert "Restored all states" not in new.said
    assert new.batches
    assert "net.1.a" in new.result[0]
    assert host.result[1] == new.result[1] == scripts.EPOCHS
    torch.testing.assert_close(host.result[0], new.result[0], rtol=0, atol=0)


@pytest.mark.parametrize("name", ["format3", "format4", "format5", "format6", "0.7.0", "format7"])
def test_stopped_fixed_ranks_continue_to_the_weights_of_their_release(name, machines, tmp_path):
    zipfile.ZipFile(scripts.archive(f"{name}_fixed_ranks")).extractall(tmp_path)
    assert len((tmp_path / "b" / "steps").read_text().splitlines()) < scripts.JOB["steps"]
    command("stop", [str(tmp_path / "a" / "dopt_run"), "--undo"])
    results_of([machines.host(2, scripts.JOB), machines.join("b", scripts.JOB)])
    assert len((tmp_path / "b" / "steps").read_text().splitlines()) == scripts.JOB["steps"]
    expected = json.loads((tmp_path / "weights.json").read_text())
    torch.testing.assert_close(tensors([scripts.exported(tmp_path / "b")]), tensors([expected]), rtol=0, atol=1e-5)
