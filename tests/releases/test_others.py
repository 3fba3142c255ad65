"""The second promise for low-rank models, runs on several nodes, and comparisons."""

import csv
import json
import zipfile
from pathlib import Path

import pytest
import torch

from lightning_dopt import export, lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.comparison.records import Records
from tests.releases import compared, fine_tunes, low_rank, new_names, own_parts, removed, servers, shares, two_nodes
from tests.releases.archives import FROZEN, contents

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.filterwarnings("ignore")]

LOW_RANK = [pytest.param(low_rank.FILE, method, {}, id=method) for method in low_rank.METHODS]
LOW_RANK += [pytest.param(low_rank.FILE_OF_SVD, name, {"init": "svd"}, id=f"{name}-svd") for name in low_rank.WITH_SVD]
LOW_RANK += [pytest.param(file, "diagonal", {}, id=f"diagonal-{v}") for v, file in low_rank.FILES_OF_DIAGONAL.items()]
ON_SEVERAL_NODES = [pytest.param(runs, runs.FILE, id=runs.FILE.parent.name) for runs in (two_nodes, servers, shares)]
ON_SEVERAL_NODES += [pytest.param(new_names, file, id=v) for v, file in new_names.FILES.items()]
ON_SEVERAL_NODES += [pytest.param(fine_tunes, file, id=f"fine-tunes-{v}") for v, file in fine_tunes.FILES.items()]
ON_SEVERAL_NODES += [pytest.param(own_parts, file, id=f"own-parts-{v}") for v, file in own_parts.FILES.items()]
ON_SEVERAL_NODES += [pytest.param(removed, removed.FILE, id="removed")]
BEGINNINGS = {}
"""What each rank had at the first batch when a release resumed these runs, and the batches that it took."""
for file in FROZEN.glob("*/*beginnings.zip"):
    BEGINNINGS |= json.loads(zipfile.ZipFile(file).read("beginnings.json"))
LONGER_STEPS = ("four_fast_gossip", "quarters", "far_slow_link")
"""Adam on four replicas, with an outer step."""
WITH_PRESENT_RULES = {
    "0.8.0/new_names": LONGER_STEPS,
    "0.8.0/fine_tunes": (),
    "0.8.0/removed": removed.FOUR_BY_ONE,
    "0.9.0/new_names": LONGER_STEPS,
    "0.10.0/new_names": (),
    "0.10.0/own_parts": (),
}
"""The archives with runs that must end at their stored weights, and the runs in them that need not."""
BY_PROCESSOR = {"attach_fast_gossip": 2e-4}
"""Wider tolerances. Rounding to few bits enlarges the differences between processors: a release's own code is 9e-5 off."""


@pytest.mark.parametrize(("file", "method", "options"), LOW_RANK)
@pytest.mark.parametrize("task", low_rank.TASKS)
def test_low_rank_models_load_export_and_resume(task, file, method, options, tmp_path, monkeypatch):
    pytest.importorskip("peft")
    archive = zipfile.ZipFile(file)
    archive.extractall(tmp_path, [name for name in archive.namelist() if name.startswith(f"{task}/{method}/")])
    monkeypatch.chdir(tmp_path / task / method)
    expected = json.loads(Path("outputs.json").read_text())
    saved = pytest.approx(expected["saved"], abs=1e-5)
    make = low_rank.TASKS[task]

    assert LowRank.load(make(), "run/saved.ckpt").outputs().tolist() == saved
    if method == "diagonal":
        dense = make()
        dense.load_state_dict(torch.load("run/saved.ckpt")["state_dict"])
        assert dense.outputs().tolist() == saved
    export.export_checkpoint("run/saved.ckpt", "again")
    for folder in ("model", "again"):
        model = lowrank.load(folder, make()).model if task == "custom" else lowrank.load(folder)
        assert make().outputs(model).tolist() == saved
    assert low_rank.fit(task, method, resume=True, **options) == pytest.approx(expected["last"], abs=1e-5)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("release", "file"), ON_SEVERAL_NODES)
def test_runs_on_several_nodes_open_whole_and_continue(release, file, tmp_path):
    zipfile.ZipFile(file).extractall(tmp_path)
    expected = json.loads((tmp_path / "weights.json").read_text())
    archive = f"{file.parent.name}/{file.stem}"
    for results, beginnings in zip(release.train(tmp_path, resume=True), BEGINNINGS[archive], strict=True):
        for name in release.RUNS:
            found = results[name]
            assert found["beginning"] == beginnings[name], name
            assert found["loss_ratio"] < 1.5, name
            if name not in WITH_PRESENT_RULES.get(archive, release.RUNS):
                assert found["weights"] == pytest.approx(expected[name], abs=BY_PROCESSOR.get(name, 1e-5)), name


@pytest.mark.parametrize("release", compared.FILES)
def test_the_runs_of_a_comparison_open_with_their_curves(release, tmp_path, monkeypatch):
    zipfile.ZipFile(compared.FILES[release]).extractall(tmp_path)
    rows = list(csv.DictReader((tmp_path / "curves.csv").read_text().splitlines()))
    losses = []
    for file in (tmp_path / "runs").iterdir():
        # The name of a file depends on the package's code.
        monkeypatch.setattr(Records, "_file", lambda *_, file=file: file)
        trial = Records(file.parent, "any", None).read({}, 0)
        losses += [point["loss"] for point in trial.curve if "loss" in point]
    assert losses
    assert sorted(losses) == sorted(float(row["loss"]) for row in rows)


@pytest.mark.parametrize("release", compared.FILES)
def test_a_comparison_in_an_earlier_folder_keeps_its_runs(release, tmp_path):
    zipfile.ZipFile(compared.FILES[release]).extractall(tmp_path)
    before = contents(tmp_path, "runs/*")
    compared.run(tmp_path)
    assert contents(tmp_path, "runs/*").items() >= before.items()
