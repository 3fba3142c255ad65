"""Trained heads, bases in 4 bits, placeholder labels, and the files that a path means."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes._common.placeholders import placeholders
from safetensors.torch import load_file

from lightning_dopt.pretrained import causal_lm
from tests.support.recipe_jobs import checkpoint, dopt, job, predictions, refusal, scores
from tests.support.tiny_lm import save_model, tokenizer
from tests.support.versions import QUANTIZES

pytestmark = pytest.mark.filterwarnings("default")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "data", "more"),
    [
        ("vision/finetune", "photos/val", "--model.pretrained true --model.freeze_statistics true"),
        ("llm/classify", "texts/test.jsonl", ""),
    ],
)
def test_a_trained_head_follows_the_order_of_the_classes(recipe, data, more):
    fit = f"fit {job(recipe)} --trainer.max_steps 1"
    dopt(f"{fit} --data.classes [dog,cat,cow]")
    dopt("export runs/a out")
    dopt(f"{fit} --name b --model.name out --model.lr 1e-12 {more}")
    assert predictions(f"runs/b {data}") == [pytest.approx(row, abs=1e-5) for row in predictions(f"out {data}")]


@pytest.mark.slow
@QUANTIZES
def test_a_classifier_starts_from_a_base_in_four_bits():
    original = load_file(f"{save_model(Path('llama'))}/model.safetensors")
    causal_lm.load("llama", quantize=4).save_pretrained("small")
    tokenizer().save_pretrained("small")
    dopt(
        f"fit {job('llm/classify')} --model.name small --model.lora 2 --trainer.max_steps 2 --data.val_path texts/test.jsonl"
    )
    dopt("export runs/a out")
    name = "model.layers.0.mlp.up_proj.weight"
    assert torch.dist(load_file("out/model.safetensors")[name], original[name]) < 0.15 * original[name].norm()
    validated = checkpoint()["lightning_dopt.export"]["card"]["metrics"]["2"]["val/loss"]
    assert scores("out texts")["loss"] == pytest.approx(validated, abs=1e-4)


def test_placeholders():
    for label in ("-", "\N{EM DASH}", "?", "N/A", "<unk>", "(blank)", "not labeled", "-1", "#REF!"):
        assert placeholders(["yes", "no", label]) == [label]
    for classes in (["+", "-"], ["-1", "1"], ["neutral", "other", "nanny"]):
        assert not placeholders(classes)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["vision/finetune", "llm/classify"])
def test_a_placeholder_is_named_with_the_option_that_skips_it(recipe, capsys):
    options = job(recipe)
    if recipe == "vision/finetune":
        shutil.copytree("photos/test/cat", "photos/train/-")
        for file in Path("photos/train/-").iterdir():  # an exact copy of a test image would be left out
            file.write_bytes(file.read_bytes() + b"\0")
    else:
        Path("texts/more.csv").write_text("text,label\n1,-\n2,-\n")
    advice = """--data.ignore_labels '["-"]'"""
    assert advice in refusal(f"data {options}", capsys)
    dopt(f"fit {options} {advice} --trainer.max_steps 1")
    assert checkpoint()["lightning_dopt.export"]["card"]["data"]["classes"] == "cat, cow, dog"


@pytest.mark.slow
def test_text_files_may_have_any_ending(capsys):
    options = job("llm/pretrain")
    Path("wiki").mkdir()
    for split in ("train", "valid", "test"):
        Path(f"wiki/wiki.{split}.raw").write_text(f" {split} ".join(map(str, range(99))), "utf-16")
    for path, val in (
        ("wiki/wiki.train.raw", "held out"),
        ("wiki", "wiki/wiki.valid"),
        ("wiki/*.raw", "wiki/wiki.valid"),
    ):
        dopt(f"data {options} --data.path {path}")
        assert f"training: wiki/wiki.train.raw; validation: {val}" in capsys.readouterr().out
    Path("photo.raw").write_bytes(bytes(range(256)))
    assert "unknown format" in refusal(f"data {options} --data.path photo.raw", capsys)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["llm/finetune", "llm/classify"])
def test_an_unrelated_table_next_to_the_training_file_is_skipped(recipe, capsys):
    line = f"data {job(recipe)} --data.path set --data.val_fraction 0"
    Path("set").mkdir()
    Path("set/train.csv").write_text("text,label\nmeow,cat\nmoo,cow\npurr,cat\nlow,cow\n")
    Path("set/prices.csv").write_text("id,price\n1,2\n")
    Path("set/stats.json").write_text('{"rows": 2}')
    dopt(line)
    said = capsys.readouterr()
    assert "training: set/train.csv;" in said.out
    assert "skipped set/prices.csv, set/stats.json" in said.err
    Path("set/train.csv").rename("set/reviews.csv")
    assert "pass only the files to train on" in refusal(line, capsys)
    Path("pairs.jsonl").write_text(json.dumps({"prompt": "a", "chosen": "b", "rejected": "c"}))
    assert "attach_trainer" in refusal(f"{line} --data.path pairs.jsonl", capsys)
