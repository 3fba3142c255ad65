"""The second promise for the data of the recipes."""

import json
import zipfile
from functools import partial

import pytest
import torch

from lightning_dopt.export import division, export_checkpoint
from tests.releases import readers, resumed
from tests.support.recipe_jobs import scores

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.filterwarnings("ignore")]


def fit(name, resume):
    return resumed.observed(partial(readers.fit, name, resume, steps=readers.STEPS + 1))


def train(release, folder, resume):
    zipfile.ZipFile(readers.FILES[release]).extractall(folder)
    return readers.train(folder, readers.NAMES[release], resume, fit)


@pytest.mark.timeout(300)
def test_a_run_of_the_present_rules_continues_at_its_place_without_a_mark(tmp_path):
    ranks = train("0.8.0", tmp_path, resume=True)
    zipfile.ZipFile(readers.FILES["0.8.0"]).extractall(tmp_path)  # a fit replaces its checkpoint
    for results, stored in zip(ranks, json.loads((tmp_path / "results.json").read_text()), strict=True):
        for name, result in results.items():
            assert all(result[key] == stored[name][key] for key in ("classes", "trained", "held out")), name
            assert (result["start"]["mark"], result["lines"]) == (None, 0), name
            saved = torch.load(tmp_path / name / "run/saved.ckpt")
            assert result["start"]["weights"] == pytest.approx(resumed.checksum(saved["state_dict"]), rel=1e-9), name
            assert result["start"]["step"] == result["start"]["batch"] == saved["global_step"], name


@pytest.mark.timeout(300)
def test_a_run_of_other_rules_keeps_its_classes_and_divides_as_a_new_one(tmp_path, monkeypatch):
    old, new = (train("0.7.0", tmp_path / name, resume=name == "old")[0] for name in ("old", "new"))
    zipfile.ZipFile(readers.FILES["0.7.0"]).extractall(tmp_path / "stored")  # a fit replaces its checkpoint
    stored = json.loads((tmp_path / "old/results.json").read_text())[0]
    for name in readers.REFUSED:
        assert old.pop(name)["refusal"].rpartition(": ")[2] == new[name]["refusal"].rpartition(": ")[2]
    assert "the classes ['fold0', 'fold1'], not ['cat', 'dog']" in old.pop("nested")["refusal"]
    for name, result in old.items():
        assert (result["trained"], result["held out"]) == (new[name]["trained"], new[name]["held out"]), name
        assert result["classes"] == stored[name]["classes"], name
        start, saved = result["start"], torch.load(tmp_path / "stored" / name / "run/saved.ckpt")
        assert start["weights"] == pytest.approx(resumed.checksum(saved["state_dict"]), rel=1e-9), name
        assert [start["step"]] == [start["steps of the schedule"]] == start["steps of Adam"] == [saved["global_step"]]
        expected = (None, 0, saved["global_step"]) if name == "plain" else ([], 1, 0)
        assert (start["mark"], result["lines"], start["batch"]) == expected, name

    # The mark survives the next checkpoint and its export. A run that was not resumed is judged by its data.
    for name in ("plain", "table"):
        monkeypatch.chdir(tmp_path / "old" / name)
        export_checkpoint("run/saved.ckpt", "resumed")
        export_checkpoint(tmp_path / "stored" / name / "run/saved.ckpt", "stored")
        card = (tmp_path / "old" / name / "resumed/README.md").read_text().lower()
        assert (division.NOTE in card) == (name == "table")
        for model in ("resumed", "stored"):
            data = "--data.path set --data.val_fraction 0.2 --data.cache ../cache --trainer.accelerator cpu"
            tested = scores(f"-c vision/finetune --ckpt_path {model} {data} --trainer.devices 1")
            assert ("may_have_seen_held_out" in tested) == (name == "table"), (name, model)
