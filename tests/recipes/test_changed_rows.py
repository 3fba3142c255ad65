"""A recipe resumes on other rows than its checkpoint was trained on."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

from lightning_dopt.export import division, export_checkpoint
from recipes.last_checkpoint import LastCheckpoint
from recipes.llm.finetune import data as texts
from recipes.vision.pictures import PictureFolder
from tests.support.image_folders import encoded_images, tiny
from tests.support.recipe_jobs import dopt, job, scores
from tests.support.tiny_lm import finetune, save_chats, save_model
from tests.support.trainer_tools import on_ranks, trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])


class Batches(Callback):
    """Notes the epoch and the index of each batch, and logs a score that gets worse with each step."""

    def __init__(self) -> None:
        self.seen: list[tuple[int, int]] = []

    def on_train_batch_start(self, trainer, module, batch, batch_idx) -> None:
        self.seen.append((trainer.current_epoch, batch_idx))

    def on_validation_epoch_end(self, trainer, module) -> None:
        module.log("score", float(trainer.global_step), sync_dist=True)


def midway(run: str, every: int) -> ModelCheckpoint:
    """Save within an epoch. After ``max_steps``, Lightning counts the epoch as finished."""
    return ModelCheckpoint(run, "{step}", every_n_train_steps=every, save_top_k=-1)


def save_images(folder: str, train: int, val: int) -> None:
    for split, count, seed in (("train", train, 0), ("val", val, 1)):
        for number, (label, content) in enumerate(encoded_images(count, seed=seed)):
            Path(folder, split, label).mkdir(parents=True, exist_ok=True)
            Path(folder, split, label, f"{number}.png").write_bytes(content)


@pytest.mark.parametrize("strategy", ["ddp", "slow_link", "sharded"])
def test_the_epoch_begins_again_and_the_best_scores_are_cleared(strategy: str) -> None:
    for folder, sizes in {"same": (16, 4), "more": (20, 4), "other": (20, 6)}.items():
        save_images(folder, *sizes)
    state_dict = PictureFolder.state_dict

    def fit(run: str, folder: str, steps: int, ckpt_path: str | None = None) -> tuple:
        batches = Batches()
        last = LastCheckpoint(run, best="score")
        top = ModelCheckpoint(run, "top", monitor="score", save_on_train_epoch_end=False)
        stop = EarlyStopping("score", patience=100, check_on_train_epoch_end=False)
        module = tiny()
        made = trainer(strategy, max_steps=steps, callbacks=[batches, last, top, stop, midway(run, 6)])
        made.fit(module, PictureFolder(folder, batch_size=2), ckpt_path=ckpt_path)
        best = {float(last.best_model_score), float(top.best_model_score), float(stop.best_score)}
        return batches.seen, best, module.history.mark

    def resumed(folder: str, steps: int) -> tuple:
        run = f"runs/{folder}"
        marks = {"other_rules": folder != "same"}
        with mock.patch.object(PictureFolder, "state_dict", lambda data: state_dict(data) | marks):
            assert fit(run, "same", 6)[0][-1] == (1, 1)
        return fit(run, folder, steps, f"{run}/step=6.ckpt")

    def job(rank: int) -> None:
        assert resumed("same", 8) == ([(1, 2), (1, 3)], {4.0}, None)
        with pytest.raises(ValueError, match="other training images"):
            fit("runs/same", "more", 12, "runs/same/step=6.ckpt")
        again = [*((1, index) for index in range(5)), (2, 0)]
        assert resumed("more", 12) == (again, {11.0}, None)
        assert resumed("other", 12) == (again, {11.0}, [])

    on_ranks(job, timeout=250)


@pytest.mark.parametrize("kind", ["images", "chats"])
def test_a_run_that_has_lost_a_rank_with_its_own_data_resumes_only_if_changes_are_allowed(kind, monkeypatch) -> None:
    save_images("photos", 8, 4)
    save_chats(Path("chats.jsonl"), range(20))
    name = save_model(Path("base"))

    def fit(steps: int, ckpt_path: str | None = None) -> list[tuple[int, int]]:
        batches = Batches()
        options = {"callbacks": [batches, midway("run", 2)], "max_steps": steps}
        if kind == "chats":
            finetune(name, "chats.jsonl", data={"batch_size": 2}, ckpt_path=ckpt_path, **options)
        else:
            trainer("auto", 1, **options).fit(tiny(), PictureFolder("photos", batch_size=2), ckpt_path=ckpt_path)
        return batches.seen

    fit(2)
    saved = torch.load("run/step=2.ckpt")
    if kind == "chats":
        saved["TextData"]["fingerprints"][1] = "of another rank"
    else:
        saved["PictureFolder"]["sites"].append("of another rank")
    torch.save(saved, "two.ckpt")
    with pytest.raises(ValueError, match=r"the number of training sets 2, not 1.*allow_changes"):
        fit(3, "two.ckpt")
    monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")
    assert fit(3, "two.ckpt") == [(0, 0)]


def test_a_run_on_the_example_chats_continues_after_an_update_has_changed_them(monkeypatch) -> None:
    monkeypatch.setattr(texts, "EXAMPLE", Path("example.jsonl"))
    name = save_model(Path("base"))

    def fit(steps: int, ckpt_path: str | None = None) -> list[tuple[int, int]]:
        batches = Batches()
        options = {"callbacks": [batches, midway("run", 2), LastCheckpoint("run")], "max_steps": steps}
        finetune(name, None, data={"batch_size": 2}, ckpt_path=ckpt_path, **options)
        return batches.seen

    save_chats(texts.EXAMPLE, range(20))
    fit(2)
    save_chats(texts.EXAMPLE, range(1, 21))
    with pytest.warns(UserWarning, match="different examples.*the epoch begins again.*now held out"):
        assert fit(4, "run/step=2.ckpt") == [(0, 0), (0, 1)]
    assert fit(5, "run/step=4.ckpt") == [(0, 2)]
    export_checkpoint("run/last.ckpt", "model")
    assert division.NOTE in Path("model/README.md").read_text().lower()


@pytest.mark.parametrize("recipe", ["llm/finetune", "llm/classify"])
def test_the_scores_of_a_text_model_of_other_rules_have_the_mark(recipe: str) -> None:
    command = f"fit {job(recipe)} --trainer.strategy auto"
    dopt(f"{command} --trainer.max_steps 1")
    file = "runs/a/checkpoints/last.ckpt"
    saved = torch.load(file)
    del saved[division.RECIPE]["format"]
    saved["TextData" if recipe == "llm/finetune" else "LabeledTexts"]["fingerprints"] = {0: "of other rows"}
    torch.save(saved, file)
    shutil.copytree("runs/a", "runs/stored")
    dopt(f"{command} --trainer.max_steps 2")
    path = "chats.jsonl" if recipe == "llm/finetune" else "texts"
    for run in ("a", "stored"):
        dopt(f"export runs/{run} {run}")
        assert division.NOTE in Path(run, "README.md").read_text().lower()
        for model in (f"runs/{run}", run):
            assert scores(f"{model} {path} --trainer.accelerator cpu")["may_have_seen_held_out"] == 1, model
