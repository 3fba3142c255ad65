"""The result of ``dopt test`` names the split that it comes from."""

import shutil
from pathlib import Path

import pytest

from tests.support.recipe_jobs import dopt, job, scores

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize(
    ("recipe", "tested", "whole"),
    [
        ("vision/finetune", "photos/test", "photos/train"),
        ("llm/classify", "texts/test.jsonl", "texts/train.jsonl"),
        ("llm/finetune", None, "chats.jsonl"),
    ],
)
def test_a_score_names_its_split(recipe: str, tested: str | None, whole: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])
    dopt(f"fit {job(recipe)} --trainer.strategy auto --trainer.max_steps 1")
    if tested:
        assert scores("runs/a --trainer.accelerator cpu")["split"] == "test"
        shutil.move(tested, "elsewhere")
    assert scores("runs/a --trainer.accelerator cpu")["split"] == "val"
    assert scores(f"runs/a {whole} --trainer.accelerator cpu")["split"] == "all"
