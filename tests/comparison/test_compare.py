"""Costs against closed forms, budgets, stored runs, and the files of a comparison."""

from __future__ import annotations

import csv
import statistics
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import cli, plans
from lightning_dopt.comparison import Comparison, TuningWarning
from lightning_dopt.errors import RefusalError
from tests.support.compared import WEIGHTS, Data, Net, compared, curve

pytestmark = pytest.mark.filterwarnings("ignore::lightning_dopt.comparison.TuningWarning")
MODEL = 4 * WEIGHTS


@pytest.mark.parametrize(
    ("method", "message", "copies"),
    [
        ("ddp", MODEL, 2),
        (plans.gossip(dopt.Ring()), MODEL, 2),
        (dopt.Plan([dopt.Sync(codec=dopt.FP16(), transport="all_gather")]), MODEL / 2, 2),
        (dopt.Plan([dopt.Sync(transport="two_phase")]), MODEL, 2),
        (plans.fedavg(1, 0.5), MODEL / 2, 2),
        (plans.lo_fi(), MODEL / 2, 2),
        ("gossip", MODEL, 1),
    ],
    ids=["all-reduce", "neighbors", "all-gather", "two phases", "half of the clients", "at the end", "one neighbor"],
)
def test_an_upload_counts_each_message_once(method: Any, message: float, copies: float) -> None:
    last = curve(method, ranks=4, steps=2, count="upload")[-1]
    assert (last["bytes"], last["sent"]) == (2 * message, 2 * message * copies)


def test_a_budget_equals_the_steps_that_it_pays_for() -> None:
    link = dopt.Link(1, 10)
    run = partial(curve, plans.local_sgd(4), link=link, step_seconds=0.5)
    expected = run(steps=16)
    assert run(steps=19) == run(steps=None, rounds=4) == run(steps=None, epochs=4) == expected
    assert [point["step"] for point in run(steps=16, validations=7)] == [4, 8, 12, 16]
    assert expected[-1]["seconds"] == pytest.approx(16 * 0.5 + 4 * 2 * (link.latency + link.transfer(MODEL)))
    assert run(steps=None, bytes=9 * MODEL) == expected
    assert run(steps=100, seconds=expected[-1]["seconds"]) == expected
    assert run(steps=3, bytes=1e9)[-1]["step"] == 3


@pytest.mark.parametrize(
    "method",
    [
        *(dopt.Plan([dopt.Sync(transport=way)]) for way in ("all_gather", "two_phase")),
        plans.fedavg(1, 0.5),
        plans.fedavg(1, 0.25),
    ],
)
def test_a_global_mean_takes_the_same_time_by_any_transport(method: Any) -> None:
    run = partial(curve, ranks=4, link=dopt.Link(1, 10), step_seconds=0.0)
    assert run(method)[-1]["seconds"] == pytest.approx(run("ddp")[-1]["seconds"])


def test_a_target_ends_a_run_and_counts_its_rounds() -> None:
    whole = curve(plans.local_sgd(2), steps=12, validations=6)
    result = compared(plans.local_sgd(2), steps=12, target=whole[2]["loss"], lr=[1e-6, 0.1])
    assert result.runs("it")[0].curve == whole[:3]
    assert result.scores("it") == [3]
    assert "rounds to" in str(result)


def test_test_data_are_measured_once_and_choose_nothing() -> None:
    train, val, test = Data().train_dataloader(), Data().val_dataloader(), Data(9).val_dataloader()
    first, last = curve(data=(train, val, test))
    assert "test/loss" not in first
    assert last["loss"] == curve(data=(train, val))[-1]["loss"]
    assert last["test/loss"] == curve(data=(train, test))[-1]["loss"]


def test_a_second_option_is_tuned_with_its_own_budget(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Comparison, "save", lambda *_: None)
    budget = {"steps": None, "bytes": 4 * MODEL}
    result = compared("local_sgd", tune={"it": {"sync_every": [1, 3]}}, folder=tmp_path, **budget)
    assert [trial.curve for trial in result.trials] == [curve(plans.local_sgd(n), **budget) for n in (1, 3)]


def test_a_given_module_is_copied_and_gets_the_rate() -> None:
    torch.manual_seed(0)
    module = Net(lr=5.0)
    weights = module.layers[0].weight.clone()
    assert curve(module=module, lr=[0.2]) == curve(lr=[0.2])
    assert torch.equal(module.layers[0].weight, weights)


def test_an_ignored_rate_warns() -> None:
    with pytest.warns(TuningWarning, match="same curve"):
        compared(module=lambda lr: Net(), lr=[0.1, 0.2, 0.3])


def test_a_simulation_warns_of_replicas_that_stay_apart() -> None:
    def simulate(plan: dopt.Plan, apart: float) -> None:
        dopt.Simulation(plan, 2, lambda rank: {"x": torch.full((4,), apart * rank)}, print, torch.optim.SGD)

    with pytest.warns(UserWarning, match="init"):
        simulate(plans.compressed_ddp(), 1.0)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        simulate(plans.compressed_ddp(), 0.0)
        simulate(plans.gossip(), 1.0)


SCRIPT = """
SCALE = 1.0
def scaled(loss):
    return SCALE * loss
class Module(Net):
    def loss(self, batch):
        return scaled(super().loss(batch))
class Codec(dopt.TopK):
    def pack(self, flat, seed):
        return super().pack(flat * 1, seed)
data = Data()
data.path = folder / "samples.txt"
data.features[30, 0] = 0.25
plan = dopt.plans.compressed_ddp(dopt.ErrorFeedback(Codec(0.5)))
compared(plan, lambda lr: Module(lr, momentum=0.0), data, lr=[0.1], steps=2, folder=folder / "out")
"""


@pytest.mark.parametrize(
    ("old", "new", "stored"),
    [
        ("SCALE = 1.0", "# a comment\nSCALE = 1.0", 1),
        ("lr=[0.1]", "lr=[0.01, 0.1], seeds=2", 1),
        ("lr=[0.1]", "lr=[0.2]", 0),
        ("SCALE = 1.0", "SCALE = 2.0", 0),
        ("SCALE * loss", "SCALE + loss", 0),
        ("flat * 1", "flat * 2", 0),
        ("Codec(0.5)", "Codec(0.4)", 0),
        ("momentum=0.0", "momentum=0.5", 0),
        ("= 0.25", "= 0.5", 0),
        ("plan =", "data.path.write_text('longer')\nplan =", 0),
        ("steps=2", "steps=3", 0),
        ("steps=2", "steps=2, ranks=3", 0),
        ("steps=2", "steps=2, count='upload'", 0),
        ("steps=2", "steps=2, link=dopt.Link(1)", 0),
        ("steps=2", "steps=2, trainer={'gradient_clip_val': 1}", 0),
    ],
)
def test_a_run_is_reused_only_if_nothing_has_changed_for_it(
    old: str, new: str, stored: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Comparison, "save", lambda *_: None)
    (tmp_path / "samples.txt").write_text("short")
    for script in (SCRIPT, SCRIPT.replace(old, new)):
        exec(script, globals() | {"__name__": "notebook", "folder": tmp_path})
    assert capsys.readouterr().err.count("(stored)") == stored


SHARED = Net()


@pytest.mark.parametrize(
    ("named", "options"),
    [
        ("steps", {"steps": None}),
        ("bytes", {"bytes": 1}),
        ("ranks", {"ranks": 1}),
        ("partition", {"partition": [[0, 1], []]}),
        ("partition", {"partition": [[0, 1], [99]]}),
        ("local_epochs", {"local_epochs": 1}),
        ("rounds", {"method": "slow_link", "rounds": 2}),
        ("test_dataloader", {"test": True}),
        ("tune", {"tune": {"it": {"beta": [1, 2]}}}),
        ("alpha", {"alpha": 0.1}),
        ("lr", {"lr": 0.1}),
        ("lr", {"lr": [0.1], "module": lambda: Net()}),
        ("mode", {"metric": "accuracy"}),
        ("'accuracy'", {"metric": "acuracy", "mode": "max"}),
        ("'diloco'", {"method": "dilocco"}),
        ("compressed_ddp", {"method": dopt.Int8()}),
        ("start_method", {"method": "diloco_notebook"}),
        ("max_epochs", {"trainer": {"max_epochs": 1}}),
        ("share", {"module": lambda: SHARED}),
        ("data", {"data": Data().train_dataloader()}),
    ],
)
def test_refusals(named: str, options: dict[str, Any]) -> None:
    with pytest.raises(RefusalError, match=named):
        compared(**options)


@pytest.mark.slow
def test_the_files_of_a_method_that_always_diverges(tmp_path: Path) -> None:
    compared(lr=[1e30], folder=tmp_path)
    assert (tmp_path / "table.csv").read_text().splitlines()[1] == "it,1e+30,False,1,1"
    assert "it (diverged)" in (tmp_path / "report.html").read_text(encoding="utf-8")


@pytest.mark.slow
def test_the_script_of_the_guide(monkeypatch: pytest.MonkeyPatch) -> None:
    page = Path(__file__).parents[2] / "docs/guides/compare_methods.md"
    text = page.read_text(encoding="utf-8")
    script = text.partition("```python no-run\n")[2].partition("```")[0]
    assert len(script.splitlines()) <= 30
    whole = dopt.compare
    short = {"steps": 8, "lr": [0.4], "seeds": 1, "validations": 1, "folder": None}
    monkeypatch.setattr(dopt, "compare", lambda *arguments, **options: whole(*arguments, **options | short))
    names: dict[str, Any] = {"__name__": "guide"}
    exec(script, names)
    assert len(names["result"].trials) == 6
    for trial in names["result"].trials:
        (row,) = (line for line in text.splitlines() if line.startswith(f"{trial.method}  "))
        assert f" {10 * trial.curve[-1]['bytes']:,.0f} " in row
        assert trial.curve[-1]["loss"] < 2.25  # guessing has 2.3


TASK = "compare --model tests.support.compared.Net --data tests.support.compared.Data --trainer.devices 2 --trainer.max_steps 4"


@pytest.mark.slow
def test_the_command_writes_the_results_of_the_call(tmp_path: Path) -> None:
    words = (
        "--method ddp diloco sync_every=2 codec=int8 label=it --lr 0.05 0.2 --seeds 2 --trainer.gradient_clip_val 0.1"
    )
    cli.run([*TASK.split(), *words.split(), "-o", str(tmp_path)])
    expected = compared(plans.diloco(2, codec=dopt.Int8()), lr=[0.05, 0.2], seeds=2, trainer={"gradient_clip_val": 0.1})
    _, row = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    assert float(row["loss"]) == pytest.approx(statistics.mean(expected.scores("it")))
    assert float(row["loss_std"]) == pytest.approx(statistics.stdev(expected.scores("it")))
    assert len((tmp_path / "curves.csv").read_text().splitlines()) == 1 + 2 * 2 * (4 + 2)
    assert (tmp_path / "figure.pdf").read_bytes().startswith(b"%PDF")
    assert b"/Type3" not in (tmp_path / "figure.pdf").read_bytes()
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert all(cell in page for cell in expected.table()[1][0])
    assert '"name": "Patch"' in page


@pytest.mark.slow
def test_a_name_is_no_formula_in_the_tables(tmp_path: Path) -> None:
    cli.run([*TASK.split(), "--method", "ddp", "label=@SUM(A1)", "--lr", "0.05", "--seeds", "1", "-o", str(tmp_path)])
    for name in ("table.csv", "curves.csv"):
        assert {row["method"] for row in csv.DictReader((tmp_path / name).read_text().splitlines())} == {"'@SUM(A1)"}


@pytest.mark.slow
def test_the_command_tunes_options_and_weighs_clients(tmp_path: Path) -> None:
    words = "--method fedavg fraction=0.5,1.0 label=it -n 4 --partition dirichlet --local_epochs 2 --rounds 2 --seeds 1"
    cli.run([*TASK.split(), *words.split(), "-o", str(tmp_path)])
    (row,) = csv.DictReader((tmp_path / "table.csv").read_text().splitlines())
    plan = plans.fedavg(fraction=float(row["fraction"]), counts="data")
    expected = compared(plan, ranks=4, partition="dirichlet", local_epochs=2, rounds=2, steps=None)
    assert [float(row["loss"])] == pytest.approx(expected.scores("it"))


@pytest.mark.parametrize(
    ("words", "named"),
    [("--bytes 5Mb", "--bytes"), ("--seed 1", "--seeds"), ("--trainer.strategy diloco", "--method")],
)
def test_the_command_refuses(words: str, named: str) -> None:
    with pytest.raises(cli.BadInputError, match=named):
        cli.run([*TASK.split(), "--method", "ddp", *words.split()])
