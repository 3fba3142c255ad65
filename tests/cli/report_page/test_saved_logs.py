"""Logs that were saved again, cut off, broken or resumed, and runs that must not be ranked against each other."""

import gzip
import os
import re
import warnings

import pytest
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

from lightning_dopt.cli.report_page import Series, runs
from lightning_dopt.cli.report_page.summary import answers, columns
from tests.support.saved import SAVED, write
from tests.support.trainer_tools import Regressor, regression, trainer
from tests.support.versions import RESUMES

HEAD = "comm/bytes,epoch,step,train_loss,val_loss\n"
LOG = HEAD + "1000,0,9,2.5,\n2000,0,19,2.0,2.1\n"


def numbers(run):
    return run.train, run.val, run.sent


CLEAN = Series([10, 20], [2.5, 2.0]), Series([20], [2.1]), Series([10, 20], [1000, 2000])
AGAIN = {
    "bom": SAVED["byte order mark"](LOG),
    "unicode text": SAVED["utf-16"](LOG.replace(",", "\t")),
    "german": LOG.replace(",", ";").replace(".", ",").replace("000", ".000"),
    "grouped": LOG.replace("1000", '"1,000"').replace("2000", '"2,000"'),
    "spaces and decimals": LOG.replace("1000", "1\u00a0000").replace("2000", '"2,000.0"'),
    "float steps": LOG.replace("9,", "9.0,"),
    "title": "Läufe,,,,\n,,,,\n" + LOG.replace("\n", "\n,,,,\n"),
    "capitals": HEAD.upper().replace(",", " , ") + LOG.removeprefix(HEAD),
    "pandas": "," + HEAD + "0,1000,0,9,2.5,NA\n1,2000,0,19,2.0,2.1\n",
    "sorted, with notes": HEAD[:-1] + ",note\n2000,0,19,2.0,2.1,good\n1000,0,9,2.5\n",
    "appended": HEAD + "1000,0,9,2.5,\nstep,val_loss,train_loss,comm/bytes\n19,2.1,2.0,2000\n",
}


@pytest.mark.parametrize("saved", AGAIN)
def test_a_log_that_was_saved_again(saved, tmp_path):
    write(tmp_path / "metrics.csv", AGAIN[saved])
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert list(map(numbers, runs([tmp_path]))) == [CLEAN]


def test_names_of_files(tmp_path):
    write(tmp_path / "a/Metrics.CSV.gz", SAVED["gzip"](LOG))
    write(tmp_path / "a/.ipynb_checkpoints/metrics.csv", LOG)
    found = runs([tmp_path, write(tmp_path / "b.csv", LOG)])
    assert [(run.name, numbers(run)) for run in found] == [("a", CLEAN), ("b.csv", CLEAN)]


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (LOG + "3000,0", "line 4: is cut off"),
        (LOG + "3000,0,29,1", "line 4: is cut off"),
        (LOG + '3000,0,29,"1', "line 4: a quote is not closed"),
        (LOG + "3000,0,2" + "\0" * 50, "line 4: has a NUL character"),
        (gzip.compress(LOG.encode())[:-8], "Compressed file ended"),
        (LOG[:-1], "line 3: has no line end; if the run was killed, 2.1 may lack digits"),
        (LOG + "3000,,Total,4.5,2.1\n", "line 4: has no whole number as its step"),
        (LOG.replace("2.5,", "2.5,#REF!"), "line 2: '#REF!' under 'val_loss' is not a number"),
    ],
    ids=range(8),
)
def test_a_damaged_row_costs_a_warning(content, said, tmp_path):
    write(tmp_path / "metrics.csv", content)
    with pytest.warns(UserWarning, match=f"metrics.csv.*{said}"):
        assert list(map(numbers, runs([tmp_path]))) == [CLEAN]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("good/hparams.yaml", "a: [1,\n"),
        ("good/hparams.yaml", "[" * 100_000),
        ("good/config.yaml", b"# f\xfcr"),
        ("good/config.yaml", "trainer: {num_nodes: x, devices: 2, strategy: {class_path: lightning_dopt.gone.X}}"),
        ("bad/metrics.csv", ""),
        ("bad/metrics.csv", b"\x89PNG\0\1\2"),
        ("bad/metrics.csv", "step,loss,loss\n1,2,3\n"),
        ("bad/metrics.csv", "step\tloss\n1\t1,200\n"),
        ("bad/metrics.csv", f"Läufe\n{LOG}".encode("cp1252")),
    ],
    ids=range(9),
)
def test_a_bad_file_costs_a_warning(name, content, tmp_path):
    write(tmp_path / "good/metrics.csv", LOG)
    write(tmp_path / name, content)
    with pytest.warns(UserWarning, match=name.replace("/", re.escape(os.sep))):
        assert list(map(numbers, runs([tmp_path]))) == [CLEAN]


def ranking(tmp_path, **logs):
    for name, (metric, loss) in logs.items():
        write(tmp_path / name / "metrics.csv", f"step,{metric}\n9,{loss}\n")
    found = runs([tmp_path / name for name in logs])
    table = columns(found)
    assert table[0].best == table[1].best
    return {found[place].name for place in table[1].best}, answers(found, table)


def test_only_like_is_ranked_with_like(tmp_path):
    best, said = ranking(tmp_path, a=("train_loss", 0.4), b=("val_loss", 2.1))
    assert not best
    assert "Best" not in said
    assert "a (training loss train_loss)" in said
    logs = {"a": ("loss", 0.4), "b": ("val_loss", "nan"), "c": ("val/loss", 2.1), "d": ("eval_loss", 2.0)}
    assert ranking(tmp_path, **logs, e=("val_mse_loss", 0.1))[0] == {"d"}
    assert ranking(tmp_path, a=("loss", 0.4), b=("train/loss_step", 0.3))[0] == {"b"}


def version(tmp_path, number, steps, loss, sent=None, **files):
    folder = tmp_path / "run" / f"version_{number}"
    rows = [f"{step - 1},{loss},{sent[k] if sent else step}\n" for k, step in enumerate(steps)]
    write(folder / "metrics.csv", "step,loss,comm/bytes\n" + "".join(rows))
    for name, text in files.items():
        write(folder / f"{name}.yaml", text)


def test_a_resumed_run_replaces_the_steps_that_it_repeats(tmp_path):
    version(tmp_path, 0, [10, 20, 30], 3)
    version(tmp_path, 1, [30, 40], 2)
    version(tmp_path, 2, [50, 60], 1, sent=[10, 20])
    (run,) = runs([tmp_path])
    assert (run.name, run.train) == ("run", Series([10, 20, 30, 40, 50, 60], [3, 3, 2, 2, 1, 1]))
    assert run.sent.values == [10, 20, 30, 40, 50, 60]


def test_other_runs_stay_apart(tmp_path):
    version(tmp_path, 0, [10, 20, 30], 3, hparams="lr: 1")
    version(tmp_path, 1, [10, 20, 30], 3, hparams="lr: 1")
    version(tmp_path, 2, [40, 50], 3, hparams="lr: 2")
    version(tmp_path, 3, [50, 100], 3)  # logs less often
    assert len(runs([tmp_path])) == 4


def test_the_checkpoint_says_which_run_is_resumed(tmp_path):
    version(tmp_path, 0, [10, 20], 3)
    version(tmp_path, 1, [10, 20], 2)
    version(tmp_path, 2, [30, 40], 1, config="ckpt_path: /elsewhere/run/version_0/checkpoints/last.ckpt")
    assert [run.train.values for run in runs([tmp_path])] == [[3, 3, 1, 1], [2, 2]]


class Logged(Regressor):
    def on_train_batch_start(self, batch, index):
        self.log("own_loss", float(self.global_step))


@pytest.mark.slow
@pytest.mark.parametrize(("logger", "fixed"), [(CSVLogger, None), (TensorBoardLogger, None), (TensorBoardLogger, 0)])
@RESUMES
def test_a_run_that_lightning_has_resumed(logger, fixed, tmp_path):
    pytest.importorskip("tensorboard")
    for steps, start in ((4, None), (8, tmp_path / "last.ckpt")):
        saves = ModelCheckpoint(tmp_path, save_last=True, every_n_train_steps=4)
        options = {"callbacks": [saves], "enable_checkpointing": True, "log_every_n_steps": 2, "devices": 1}
        fitter = trainer("auto", logger=logger(tmp_path, "run", version=fixed), max_steps=steps, **options)
        fitter.fit(Logged(), regression(batch=1), ckpt_path=start)
    (run,) = runs([tmp_path])
    assert (run.name, run.train.steps) == ("run", [2, 4, 6, 8])
    assert run.seconds.values == sorted(run.seconds.values)
