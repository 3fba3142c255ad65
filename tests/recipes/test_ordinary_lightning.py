"""Each recipe for users' data with Lightning's callbacks, ours, and the command line's optimizers: fit, resume, export."""

import csv
import json
import shlex
from pathlib import Path

import pytest
import torch
from lightning.pytorch import callbacks
from safetensors.torch import load_file

from tests.support.full import FULL
from tests.support.recipe_jobs import RECIPES, checkpoint, dopt, job, refusal

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def added(name, **arguments):
    return shlex.quote(f"--trainer.callbacks+={json.dumps({'class_path': name, 'init_args': arguments})}")


OURS = "lightning_dopt.callbacks"
OBSERVERS = [
    added("EarlyStopping", monitor="val/loss", patience=9),
    added("ModelCheckpoint", monitor="val/loss", dirpath="more"),
    *map(added, ["LearningRateMonitor", "DeviceStatsMonitor", "ModelSummary", "TQDMProgressBar"]),
    *(added(f"{OURS}.{name}") for name in ("CommReport", "CommHealth", "RunStatus")),
]
HALVING = "--lr_scheduler StepLR --lr_scheduler.step_size 1 --lr_scheduler.gamma 0.5"
ROWS = {
    "observers": " ".join(OBSERVERS),
    "ema": added("EMAWeightAveraging", decay=0.5),
    "optimizer": f"--optimizer SGD --optimizer.lr 0.01 --optimizer.momentum 0.9 {HALVING}",
    "scheduler": f"--model.lr 0.01 {HALVING}",
    "swa": added("StochasticWeightAveraging", swa_lrs=0.01, swa_epoch_start=1, annealing_epochs=1, device="cpu"),
    "plateau": "--optimizer Adam --lr_scheduler ReduceLROnPlateau --lr_scheduler.monitor train/loss",
    "accumulation": added("GradientAccumulationScheduler", scheduling={1: 3}),
    "pruning": added("ModelPruning", pruning_fn="l1_unstructured", amount=0.1),
    "gradients": added(f"{OURS}.GradientReport"),
    "mergeability": added(f"{OURS}.Mergeability", metric="METRIC"),
    "restarts": added(f"{OURS}.RestartPoints", dirpath="points"),
}
REFUSED = {
    ("llm/finetune", "pruning"): "cannot prune layers with LoRA",
    ("llm/private", "pruning"): "cannot prune layers with LoRA",
    ("llm/private", "observers"): "comes from protected samples",
    ("llm/private", "plateau"): "comes from protected samples",
    ("llm/private", "accumulation"): "each batch of a PoissonSampler is a step",
    ("llm/private", "gradients"): "without clipping and noise",
}
ALWAYS = {
    "vision/finetune": ("observers", "ema", "optimizer", "scheduler", "swa"),
    "llm/classify": ("ema", "optimizer", "mergeability"),
    "llm/finetune": ("ema", "plateau", "pruning"),
    "llm/pretrain": ("scheduler",),
    "llm/private": ("optimizer",),
}
CELLS = [(recipe, row) for recipe in RECIPES for row in ROWS if FULL or row in ALWAYS[recipe]]


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "row"), CELLS)
def test_a_recipe_trains_resumes_and_exports(recipe, row, capsys):
    if row == "ema" and not hasattr(callbacks, "EMAWeightAveraging"):
        pytest.skip("Lightning has it since 2.6")
    options = job(recipe)
    if recipe == "llm/private":
        pytest.importorskip("opacus")
        options += " --trainer.callbacks.noise_multiplier 1 --trainer.callbacks.max_epsilon 100"
    fit = f"fit {options} {ROWS[row]} --trainer.max_epochs"
    metric = "val/loss" if recipe in ("vision/finetune", "llm/classify") else "val/perplexity"
    fit = fit.replace("METRIC", metric)
    if (recipe, row) in REFUSED:
        assert REFUSED[recipe, row] in refusal(f"{fit} 2", capsys)
        return
    dopt(f"{fit} 2")
    first = checkpoint()
    dopt(f"{fit} 5")
    second = checkpoint()
    assert second["global_step"] > first["global_step"] > 0
    matrices = {name: value for name, value in second["state_dict"].items() if value.dim() > 1}
    assert any(not value.equal(first["state_dict"][name]) for name, value in matrices.items())
    if row in ("optimizer", "scheduler"):
        group = second["optimizer_states"][0]["param_groups"][0]
        assert group["lr"] == pytest.approx(0.01 / 32)
        assert group.get("momentum") == {"optimizer": 0.9, "scheduler": None}[row]
    if row == "mergeability":  # with one rank, it measures what validation does
        with open("runs/a/version_0/metrics.csv") as file:
            logged = next(line for line in csv.DictReader(file) if line[f"merge/merged/{metric}"])
        assert float(logged[f"merge/merged/{metric}"]) == pytest.approx(float(logged[metric]))
    if row == "ema":
        assert second["averaging_state"]["n_averaged"] == second["global_step"]

    trust = "--trust" if row == "swa" else ""  # older versions of torch pickle a function of its scheduler
    dopt(f"export runs/a out {trust}")
    exported = load_file(next(Path("out").glob("*.safetensors"))).values()
    assert all(any(torch.equal(value, other) for other in exported) for value in matrices.values())


@pytest.mark.slow
def test_a_run_does_not_continue_with_a_different_optimizer(capsys):
    fit = f"fit {job('vision/finetune')} --trainer.max_steps"
    dopt(f"{fit} 1")
    assert "a run with --optimizer at its default, not SGD:" in refusal(f"{fit} 2 --optimizer SGD", capsys)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "said"),
    [
        (added("BackboneFinetuning"), "use --model.head_lr_factor"),
        (added("BatchSizeFinder"), "not supported with distributed strategies"),
        (f"{ROWS['swa']} --model.model_ema true", "would both average"),
        (f"{ROWS['swa']} {added(f'{OURS}.LowRank', rank=2)}", "before LowRank converts it"),
    ],
    ids=range(4),
)
def test_a_callback_that_cannot_work_is_refused_in_one_line(options, said, capsys):
    assert said in refusal(f"fit {job('vision/finetune')} {options}", capsys)
