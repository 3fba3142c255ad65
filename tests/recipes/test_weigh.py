"""``dopt recipes run weigh`` puts bad data first, and the fine-tuning recipes train with its file."""

from __future__ import annotations

import csv
import json
import random
from collections import Counter
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes._common import data_weights
from lightning_dopt.recipes._common.data_weights import DataWeights, Item
from lightning_dopt.recipes.llm.classify import LabeledTexts, TextClassifier
from lightning_dopt.recipes.vision.pictures import PictureFolder
from lightning_dopt.recipes.weigh.__main__ import _complete, _parser, _read, main
from lightning_dopt.recipes.weigh.sources import Source
from lightning_dopt.recipes.weigh.trusted import TrustedHead
from PIL import Image

from lightning_dopt.export import export_checkpoint
from tests.support.classified_text import WORDS, save_bert, save_rows
from tests.support.image_folders import save, tiny
from tests.support.layouts import image, write
from tests.support.tiny_lm import finetune, save_model
from tests.support.trainer_tools import on_ranks, trainer

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


def weigh(line: str, ranks: int = 2) -> None:
    on_ranks(lambda rank: main(f"{line.format(rank=rank)} --accelerator cpu --devices {ranks}".split()), ranks)


def rows(file: str = "weights.csv") -> list[dict[str, str]]:
    return list(csv.DictReader(Path(file).read_text(encoding="utf-8-sig").splitlines()))


def save_lines(file: str, table) -> None:
    Path(file).write_text("".join(json.dumps(row) + "\n" for row in table))


@pytest.mark.slow
@pytest.mark.parametrize("method", ["sparkle", "dsoba", "trusted"])
def test_each_rank_finds_the_wrong_labels_in_its_own_file(method: str) -> None:
    first, second, *_ = WORDS
    save_bert()
    save_rows("trusted.jsonl", [first, second], range(50, 60))
    wrong = []
    for rank, numbers in enumerate([range(12), range(12, 40)]):
        table = save_rows(f"{rank}.jsonl", [first, second], numbers)
        for row in table[rank::5]:
            row["label"] = first if row["label"] == second else second
        wrong.append({row["text"] for row in table[rank::5]})
        save_lines(f"{rank}.jsonl", table)
    weigh(
        f"llm/classify --path {{rank}}.jsonl --out {{rank}}.csv --trusted trusted.jsonl --model bert --steps 30 --method {method}"
    )
    for rank, texts in enumerate(wrong):
        assert {row["text"] for row in rows(f"{rank}.csv")[: len(texts)]} == texts

    save_lines("same.jsonl", table)
    module = TextClassifier("bert")
    data = LabeledTexts("1.jsonl", val_path="same.jsonl", weights="1.csv", cache="cache")
    trainer("auto", 1, max_steps=1).fit(module, data)

    def mistakes(split) -> int:
        return sum(WORDS[split[k][2]] not in module.tokenizer.decode(split[k][0]) for k in range(len(split)))

    assert mistakes(data.train) <= 2
    assert mistakes(data.val) == len(wrong[1]) == 11


@pytest.mark.slow
def test_ranks_with_the_same_images_write_one_file() -> None:
    for k in range(14):
        root = "trusted" if k > 10 else "photos"
        names = ("blue", "red") if k < 2 else ("red", "blue")
        save(Path(root, names[0], f"{k}.png"), Image.new("RGB", (32, 32), (250 - k, k, 0)))
        save(Path(root, names[1], f"{k}.png"), Image.new("RGB", (32, 32), (0, k, 250 - k)))
    made = trainer("auto", 1, max_steps=1)
    made.fit(tiny(), PictureFolder())
    made.save_checkpoint("last.ckpt")
    export_checkpoint("last.ckpt", "net")
    weigh("vision/finetune --path photos --trusted trusted --model net --steps 30")
    assert len(rows()) == 22
    assert {Path(row["place"]).stem for row in rows()[:4]} == {"0", "1"}

    Path("photos").rename("moved")
    data = PictureFolder("moved", val_fraction=0, weights="weights.csv")
    trainer("auto", 1, max_steps=1).fit(tiny(), data)
    assert {int(Path(image.file).stem) for image in data.splits["train"]} == set(range(2, 11))


@pytest.mark.slow
@pytest.mark.parametrize(("per", "key"), [("file", "text"), ("example", "completion")])
def test_junk_gets_low_weights(per: str, key: str) -> None:
    def table(texts) -> list[dict]:
        return [{key: text} | ({} if key == "text" else {"prompt": "Go"}) for text in texts]

    save_model(Path("llama"))
    Path("data").mkdir()
    letters = random.Random(0)
    save_lines("data/good.jsonl", table(f"ha ha ha ha {k}" for k in range(8)))
    save_lines("data/junk.jsonl", table("".join(letters.choices("QWXYZ#", k=13)) for _ in range(8)))
    save_lines("trusted.jsonl", table(f"ha ha {k} ha" for k in range(4)))
    weigh(f"llm/finetune --path data --trusted trusted.jsonl --model llama --steps 10 --per {per}")
    found = rows()
    assert len(found) == {"file": 2, "example": 16}[per]
    assert all("junk" in row["place"] and float(row["weight"]) < 0.3 for row in found[: len(found) // 2])

    module = finetune("llama", "data", data={"weights": "weights.csv", "val_fraction": 0}, max_steps=1)
    train = module.trainer.datamodule.train
    text = "".join(module.tokenizer.decode(train[k][0]) for k in range(len(train)))
    assert text.count("ha ha ha ha") >= 13
    assert sum(map(text.count, "QWXYZ#")) <= 2 * 13


@pytest.mark.slow
def test_bad_input_is_one_line(capfd) -> None:
    save_bert()
    save_rows("all.jsonl", WORDS)
    save_rows("few.jsonl", list(WORDS)[:1])
    cases = {
        "--trusted few.jsonl": "--trusted: has no example of",
        "--trusted ./none.jsonl": "none.jsonl",
        "--trusted all.jsonl --out few.jsonl": "add --overwrite",
        "--trusted all.jsonl --per file": "only one file",
        "--trusted all.jsonl --image_size 8": "does not apply",
        "--trusted all.jsonl --method trusted --spread 2": "--spread",
    }

    def job(rank: int) -> None:
        for words, message in cases.items():
            with pytest.raises(SystemExit, match="2"):
                main(f"llm/classify --path all.jsonl --model bert {words}".split())
            assert message in capfd.readouterr().err.splitlines()[-1]

    on_ranks(job, 1)


@pytest.mark.slow
def test_the_trusted_head_of_two_ranks_equals_logistic_regression() -> None:
    from sklearn.linear_model import LogisticRegression

    # Unit vectors and their opposites are standardized already.
    points = torch.nn.functional.normalize(torch.randn(12, 4))
    features = torch.stack([points, -points], 1).flatten(0, 1)
    labels = torch.arange(24) % 3

    def source(rows: range) -> Source:
        files = [Item(str(row), str(row), "") for row in rows[::3]]
        return Source(files, list(rows), [str(int(labels[row])) for row in rows], [k // 3 for k in range(len(rows))])

    def job(rank: int) -> list[float]:
        data = source(range(12)), source(range(12 + 6 * rank, 18 + 6 * rank))
        module = TrustedHead(lambda: data, lambda rows, _: features[rows], steps=60, decay=0.1)
        trainer("ddp", 2, max_epochs=1).fit(module)
        return module.weights()

    head = LogisticRegression(C=1 / (12 * 0.1), fit_intercept=False).fit(features[12:].numpy(), labels[12:].numpy())
    own = head.predict_proba(features[:12].numpy())[range(12), labels[:12]]
    expected = (own / (own + (1 - own) / 2)).reshape(4, 3).mean(1)
    for weights in on_ranks(job, 2):
        assert weights == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize("recipe", ["llm/classify", "llm/finetune", "vision/finetune"])
def test_what_is_held_out_is_not_weighed(recipe: str, capsys) -> None:
    def save_set(name: str, splits: list[str]) -> None:
        table = []
        for k, split in enumerate(splits):
            content = k % 5  # the sixth row is a copy of the first
            inputs = {"file": f"{k}.png"} if recipe == "vision/finetune" else {"text": f"text {content}"}
            table.append(inputs | {"label": "ab"[content % 2], "split": split})
            if "file" in inputs:
                write(f"{name}/{k}.png", image(content))
        write(f"{name}/a.jsonl", table)

    line = f"{recipe} --path set --trusted checked --per example --model llama"

    def read(options: str = "") -> list[list[str]]:
        _complete(args := _parser().parse_args(f"{line} {options}".split()))
        return [sorted((item.text or Path(item.place).stem)[-1] for item in source.items) for source in _read(args)]

    save_model(Path("llama"))
    save_set("checked", ["val", "val"])
    save_set("set", ["train", "train", "train", "val", "test", "test"])
    assert read() == [["1", "2"], ["0", "1"]]
    save_set("checked", ["train", "train", "test"])
    assert read()[1] == ["0", "1"]
    save_set("set", ["train", "train", "train", "extra", "test", "test"])
    with pytest.raises(SystemExit):
        main(f"{line} --accelerator cpu".split())
    assert "as in --split A+B, or pass --split_by none" in capsys.readouterr().err
    assert read("--split train+extra")[0] == ["1", "2", "3"]
    assert len(read("--split_by none")[0]) == 6


@pytest.mark.parametrize(
    ("options", "classes"),
    [
        ("--labels */CLASS/ --ignore_labels test", {"cat", "dog"}),
        ("--classes oslo rome test", {"oslo", "rome", "test"}),
    ],
)
def test_the_options_that_settle_the_classes(options: str, classes: set[str], capsys) -> None:
    for k, folder in enumerate(["oslo/cat", "oslo/dog", "rome/cat", "rome/dog", "test/more"]):
        write(f"set/{folder}/{k}.png", image(k))
    words = ["vision/finetune", "--path", "set", "--trusted", "set", "--accelerator", "cpu"]
    with pytest.raises(SystemExit, match="2"):
        main(words)
    assert "--ignore_labels" in capsys.readouterr().err
    _complete(args := _parser().parse_args([*words, *options.split()]))
    assert set(_read(args)[0].labels) == classes


def test_the_trusted_head_needs_labels(capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["llm/finetune", "--path", "a", "--trusted", "b", "--method", "trusted"])
    assert "--method trusted" in capsys.readouterr().err


def test_copies_follow_the_weights_and_no_class_vanishes() -> None:
    draw = random.Random(0)
    keys = [f"row-{draw.getrandbits(64):016x}" for _ in range(3001)]
    weights = [0.0, 0.2, 0.8] * 1000 + [0.0001]
    items = [Item(key, "=cmd()", "rare" if key == keys[-1] else "usual") for key in keys]
    data_weights.write("weights.csv", items, weights)
    assert rows()[0]["place"] == "'=cmd()"
    counts = Counter(DataWeights("weights.csv").resampled(weights, keys))
    assert dict(counts) == pytest.approx({0.2: 600, 0.8: 2400, 0.0001: 1}, rel=0.06)


def test_edited_files() -> None:
    file = Path("weights.csv")
    file.write_text("Checked\n\nID;Weight\nrow-0000000a;0\nrow-0000000b;0,5\n", encoding="utf-16")
    weights = DataWeights("weights.csv")
    with pytest.warns(UserWarning, match="1 new or changed"):
        assert weights.resampled("abc", [f"row-0000000{name}" for name in "abc"]) == list("bbc")
    with pytest.raises(ValueError, match="no weight for any"):
        weights.resampled("c", ["row-0000000c"])
    for cell, message in {"-1": "line 2", "nan": "line 2", "": "line 2", "0": "no weight above 0"}.items():
        file.write_text(f"id,weight\nrow-0000000a,{cell}\n")
        with pytest.raises(ValueError, match=message):
            DataWeights("weights.csv")
