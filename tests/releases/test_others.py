"""The second promise for low-rank models, runs on several nodes, and comparisons."""

import csv
import json
import zipfile
from pathlib import Path

import pytest

from lightning_dopt import export, lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.comparison.records import Records
from tests.releases import compared, low_rank, two_nodes
from tests.releases.archives import contents

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("method", low_rank.METHODS)
@pytest.mark.parametrize("task", low_rank.TASKS)
def test_low_rank_models_load_export_and_resume(task, method, tmp_path, monkeypatch):
    pytest.importorskip("peft")
    archive = zipfile.ZipFile(low_rank.FILE)
    archive.extractall(tmp_path, [name for name in archive.namelist() if name.startswith(f"{task}/{method}/")])
    monkeypatch.chdir(tmp_path / task / method)
    expected = json.loads(Path("outputs.json").read_text())
    saved = pytest.approx(expected["saved"], abs=1e-5)
    make = low_rank.TASKS[task]

    assert LowRank.load(make(), "run/saved.ckpt").outputs().tolist() == saved
    export.export_checkpoint("run/saved.ckpt", "again")
    for folder in ("model", "again"):
        model = lowrank.load(folder, make()).model if task == "custom" else lowrank.load(folder)
        assert make().outputs(model).tolist() == saved
    assert low_rank.fit(task, method, resume=True) == pytest.approx(expected["last"], abs=1e-5)


@pytest.mark.timeout(300)
def test_runs_on_two_nodes_of_two_devices_end_at_the_weights_of_their_release(tmp_path):
    zipfile.ZipFile(two_nodes.FILE).extractall(tmp_path)
    expected = json.loads((tmp_path / "weights.json").read_text())
    for weights in two_nodes.train(tmp_path, resume=True):
        for name in two_nodes.RUNS:
            assert weights[name] == pytest.approx(expected[name], abs=1e-5), name


def test_the_runs_of_a_comparison_open_with_their_curves(tmp_path, monkeypatch):
    zipfile.ZipFile(compared.FILE).extractall(tmp_path)
    rows = list(csv.DictReader((tmp_path / "curves.csv").read_text().splitlines()))
    losses = []
    for file in (tmp_path / "runs").iterdir():
        # The name of a file depends on the package's code.
        monkeypatch.setattr(Records, "_file", lambda *_, file=file: file)
        trial = Records(file.parent, "any", None).read({}, 0)
        losses += [point["loss"] for point in trial.curve if "loss" in point]
    assert losses
    assert sorted(losses) == sorted(float(row["loss"]) for row in rows)


def test_a_comparison_in_an_earlier_folder_keeps_its_runs(tmp_path):
    zipfile.ZipFile(compared.FILE).extractall(tmp_path)
    before = contents(tmp_path, "runs/*")
    compared.run(tmp_path)
    assert contents(tmp_path, "runs/*").items() >= before.items()
