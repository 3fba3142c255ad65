"""``dopt fit --track`` with the real trackers, in local files and with their telemetry off."""

import json
import os
import sqlite3

import pytest

from lightning_dopt.cli import main, trackers
from lightning_dopt.cli.report_page import runs
from lightning_dopt.processes import launcher
from tests.support.watched import FIT, RESUMES, Programs

OFFLINE = {
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "DO_NOT_TRACK": "true",
}


@pytest.fixture(autouse=True)
def _offline(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith(("WANDB_", "MLFLOW_"))]:
        monkeypatch.delenv(name)
    folders = {f"WANDB_{kind}_DIR": str(tmp_path) for kind in ("CACHE", "CONFIG", "DATA")}
    for name, value in (OFFLINE | folders).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)


def tensorboard(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    for run in folder.glob("tensorboard/*"):
        events = EventAccumulator(str(run)).Reload()
        for metric in events.Tags()["scalars"]:
            for event in events.Scalars(metric):
                yield run.name, metric, event.step, event.value


def mlflow(folder):
    database = sqlite3.connect(folder / "mlflow.db")
    yield from database.execute("select run_uuid, key, step, value from metrics order by step")
    database.close()


def wandb(folder):
    from wandb.proto.wandb_internal_pb2 import Record

    for file in sorted(folder.glob("wandb/offline-run-*/*.wandb")):
        for record in map(Record.FromString, leveldb_records(file.read_bytes())):
            row = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
            for metric, value in row.items():
                yield file.stem, metric, row["trainer/global_step"], value


def leveldb_records(data):
    block, header, whole, last = 32768, 7, 1, 4
    place, record = header, b""
    while place < len(data):
        length, kind = int.from_bytes(data[place + 4 : place + 6], "little"), data[place + 6]
        record += data[place + header : place + header + length]
        place += header + length
        if -place % block < header:
            place += -place % block
        if kind in (whole, last):
            yield record
            record = b""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("hosted", [False, True], ids=["two ranks", "hosted"])
@pytest.mark.parametrize("read", [tensorboard, wandb, mlflow])
def test_a_resumed_run_continues_its_curves(read, hosted, tmp_path, monkeypatch):
    pytest.importorskip(read.__name__)
    with Programs(tmp_path) as programs:
        if hosted:
            programs.host("home")
            monkeypatch.setenv(launcher.ALLOW_CHANGES, "1")  # the second command has another pause
        for steps, pause in ((16, 0.0), (32, 0.001)):
            job = f"--track {read.__name__} --trainer.max_steps {steps} --model.pause {pause}"
            if hosted:  # without a checkpoint
                programs.train("home", job)
            else:
                programs.start("home", f"{FIT} {RESUMES} {job} --trainer.devices 2")
            programs.finish("home")
    rows = list(read(tmp_path / "home"))
    assert len({run for run, *_ in rows}) == 1
    tracked = [(step + 1, value) for _, metric, step, value in rows if metric == "train/loss"]
    logged = [point for run in runs([tmp_path / "home/runs"]) for point in run.train]
    assert tracked == [pytest.approx(point) for point in logged]
    assert (tracked[0][0], tracked[-1][0]) == (2, 32)
    first_epoch_ends = 15 if hosted else 7
    assert [step for _, metric, step, _ in rows if metric == "val/loss"][:2] == [0, first_epoch_ends]


@pytest.mark.slow
def test_a_new_run_gets_new_curves_and_no_tracker_leaves_no_trace(tmp_path):
    pytest.importorskip("tensorboard")
    with Programs(tmp_path) as programs:
        for option in ("--track tensorboard --trainer.logger false", "--track tensorboard", ""):
            programs.dopt(f"{FIT} --trainer.max_steps 2 {option}")
    assert len({run for run, *_ in tensorboard(tmp_path)}) == 2
    assert "track" not in (tmp_path / "runs/lightning_logs/version_1/config.yaml").read_text()


@pytest.mark.slow
def test_a_missing_package_is_one_line(monkeypatch, capsys):
    monkeypatch.setattr(trackers, "find_spec", lambda name: None)
    with pytest.raises(SystemExit, match="2"):
        main(f"{FIT} --track wandb".split())
    assert capsys.readouterr().err.endswith("dopt fit: --track wandb: needs its package: pip install wandb\n")
