"""The second promise for the data of the recipes."""

import json
import re
import shutil
import zipfile
from functools import partial
from pathlib import Path

import pytest
import timm
import torch
from torch.testing import assert_close

from lightning_dopt.export import KEY, division, export_checkpoint
from tests.releases import readers, resumed
from tests.support.recipe_jobs import checkpoint, dopt, refusal, scores

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.filterwarnings("ignore")]


def fit(name, resume):
    return resumed.observed(partial(readers.fit, name, resume, steps=readers.STEPS + 1))


def train(release, folder, resume):
    zipfile.ZipFile(readers.FILES[release]).extractall(folder)
    return readers.train(folder, readers.NAMES[release], resume, fit)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", ["0.8.0", "0.9.0", "0.10.0"])
def test_a_run_since_0_8_continues_without_a_mark_and_scores_no_trained_row(release, tmp_path):
    ranks = train(release, tmp_path, resume=True)
    zipfile.ZipFile(readers.FILES[release]).extractall(tmp_path)  # a fit replaces its checkpoint
    for results, stored in zip(ranks, json.loads((tmp_path / "results.json").read_text()), strict=True):
        for name, result in results.items():
            is_same = result["trained"] == stored[name]["trained"]
            assert is_same or release != "0.10.0", "it holds out by today's rule"
            assert result["classes"] == stored[name]["classes"], name
            assert set(result["held out"]) <= set(stored[name]["held out"]), name
            assert (result["start"]["mark"], result["lines"]) == (None, int(not is_same and results is ranks[0])), name
            saved = torch.load(tmp_path / name / "run/saved.ckpt")
            assert result["start"]["weights"] == pytest.approx(resumed.checksum(saved["state_dict"]), rel=1e-9), name
            progress = saved["loops"]["fit_loop"]["epoch_loop.batch_progress"]
            place = saved["epoch"], progress["current"]["processed"] if is_same else 0
            if progress["is_last_batch"]:
                place = saved["epoch"] + 1, 0
            start = result["start"]
            assert (start["step"], start["epoch"], start["batch"]) == (saved["global_step"], *place), name


@pytest.mark.timeout(300)
def test_a_run_of_other_rules_keeps_its_classes_and_divides_as_a_new_one(tmp_path, monkeypatch):
    old, new = (train("0.7.0", tmp_path / name, resume=name == "old")[0] for name in ("old", "new"))
    zipfile.ZipFile(readers.FILES["0.7.0"]).extractall(tmp_path / "stored")  # a fit replaces its checkpoint
    stored = json.loads((tmp_path / "old/results.json").read_text())[0]
    for name in readers.REFUSED:
        assert old.pop(name)["refusal"].rpartition(": ")[2] == new[name]["refusal"].rpartition(": ")[2]
    assert "the classes ['fold0', 'fold1'], not ['cat', 'dog']" in old.pop("nested")["refusal"]
    for name, result in old.items():
        assert result["trained"] == new[name]["trained"], name
        assert set(result["held out"]) <= set(new[name]["held out"]), name
        assert result["classes"] == stored[name]["classes"], name
        start, saved = result["start"], torch.load(tmp_path / "stored" / name / "run/saved.ckpt")
        assert start["weights"] == pytest.approx(resumed.checksum(saved["state_dict"]), rel=1e-9), name
        assert [start["step"]] == [start["steps of the schedule"]] == start["steps of Adam"] == [saved["global_step"]]
        assert (start["mark"], result["lines"], start["batch"]) == ([], 1, 0), name

    # The mark survives the next checkpoint and its export.
    for name in ("plain", "table"):
        monkeypatch.chdir(tmp_path / "old" / name)
        export_checkpoint("run/saved.ckpt", "resumed")
        export_checkpoint(tmp_path / "stored" / name / "run/saved.ckpt", "stored")
        card = (tmp_path / "old" / name / "resumed/README.md").read_text().lower()
        assert division.NOTE in card
        for model in ("resumed", "stored"):
            data = "--data.path set --data.val_fraction 0.2 --data.cache ../cache --trainer.accelerator cpu"
            tested = scores(f"-c vision/finetune --ckpt_path {model} {data} --trainer.devices 1")
            assert "may_have_seen_held_out" in tested, (name, model)


def test_a_run_with_other_classes_than_a_new_one_continues_in_both_ways(tmp_path, monkeypatch, capsys):
    zipfile.ZipFile(readers.FILES["0.7.0"]).extractall(tmp_path)
    monkeypatch.chdir(tmp_path / "nested")
    monkeypatch.setattr("sys.argv", ["dopt"])
    shutil.copytree("run", "runs/a/checkpoints")
    Path("runs/a/checkpoints/saved.ckpt").rename("runs/a/checkpoints/last.ckpt")
    command = (
        "fit -c vision/finetune --model.name test_vit --model.pretrained false --model.image_size 8 --model.lr 0.01 "
        f"--model.model_args '{json.dumps(readers.NETWORK)}' --data.path set --data.batch_size 2 --data.val_fraction 0.2 "
        "--trainer.accelerator cpu --trainer.strategy auto --trainer.max_steps 4 --allow_changes --name a"
    )
    advice = re.search(r"different --name; .*`dopt (export --merge)` writes as (.+)", refusal(command, capsys))
    dopt(f"{advice[1]} runs/a model")
    stored = {name.removeprefix("model."): value for name, value in torch.load("run/saved.ckpt")["state_dict"].items()}
    assert_close(timm.create_model("local-dir:model", pretrained=True).state_dict(), stored, rtol=0, atol=0)

    start = advice[2].replace(" with ", " ").replace("--model.name", "--model.name model")
    dopt(f"{command} --name b {start} --model.lr 1e-9")
    new = torch.load("runs/b/checkpoints/last.ckpt")
    assert (new[KEY]["label_names"], new[KEY]["card"][division.MARK]) == (["cat", "dog"], [])
    assert_close(new["state_dict"]["model.patch_embed.proj.weight"], stored["patch_embed.proj.weight"])

    dopt(f"{command} --data.classes [fold0,fold1]")
    assert (checkpoint()[KEY]["label_names"], checkpoint()["global_step"]) == (["fold0", "fold1"], 4)
