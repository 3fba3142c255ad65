"""Each doubt about a label, a split or a shard stops a run, and its advice works when it is pasted into a command."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest
from PIL import Image

from lightning_dopt.cli.data import data as dopt_data
from lightning_dopt_command.errors import BadInputError
from recipes.llm.classify import LabeledTexts
from recipes.llm.data import TextFolder
from recipes.llm.finetune import TextData
from recipes.llm.token_types import read_tokens
from recipes.vision import reading
from recipes.vision.pictures import PictureFolder
from tests.support.layouts import MODEL, advised, image, images, pasted, sizes, texts, write
from tests.support.recipe_jobs import dopt
from tests.support.tiny_lm import save_model
from tests.support.trainer_tools import trainer

pytestmark = pytest.mark.filterwarnings("ignore")
LABELS = ["cat", "dog"] * 6
ROOT = "vet's  photos"
"""A shell, and a message that joins spaces, would change this name."""


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])


def photos(pattern: str, root: str = ROOT) -> None:
    for k, label in enumerate(LABELS):
        write(f"{root}/{pattern.format(k=k, label=label, place=('rome', 'oslo')[k // 6])}.png", image(k))


def table(name: str = "a.csv", start: int = 0, **columns: list) -> None:
    rows = [{"text": f"t{start + k}", "label": label} for k, label in enumerate(LABELS)]
    write(
        f"{ROOT}/{name}", [row | {key: own[k % len(own)] for key, own in columns.items()} for k, row in enumerate(rows)]
    )


def shards(*names: str) -> None:
    for k, name in enumerate(names):
        write(
            f"{ROOT}/{name}.parquet",
            [{"image": image(2 * k + j), "text": f"t{2 * k + j}", "label": LABELS[j]} for j in (0, 1)],
        )


def two_columns_of_files() -> None:
    photos("{k}")
    rows = [{"photo: front": f"{k}.png", "vet's, back": f"{k + 6}.png", "label": LABELS[k]} for k in range(6)]
    write(f"{ROOT}/a.csv", rows)


def other_classes_in_a_table() -> None:
    photos("{place}/{k}")
    write(f"{ROOT}/a.csv", [{"file": f"{k}.png", "label": label} for k, label in enumerate(LABELS)])


def answers(**cells: list) -> None:
    write(f"{ROOT}/a.jsonl", [{"prompt": f"q{k}"} | {key: own[k % 2] for key, own in cells.items()} for k in range(12)])


IMAGES, TEXTS, CHATS = "vision/finetune", "llm/classify", "llm/finetune"
GAP = ("train-00000-of-00003", "train-00002-of-00003")
DOUBTS: dict[str, tuple[str, Callable[[], object], list[tuple[int, str]]]] = {
    # For each advised option: the examples that are then trained on, and the classes.
    "two columns of files": (IMAGES, two_columns_of_files, [(6, "cat dog")]),
    "a table against folders": (IMAGES, other_classes_in_a_table, [(12, "cat dog"), (12, "oslo rome")]),
    "two levels": (IMAGES, lambda: photos("{place}/{label}/{k}"), [(12, "oslo rome"), (12, "cat dog")]),
    "a flat test folder": (
        IMAGES,
        lambda: (photos("images/{label}/{k}"), write(f"{ROOT}/test/a.png", image(50))),
        [(12, "cat dog"), (13, "images test")],
    ),
    "a folder without labels": (
        IMAGES,
        lambda: (photos("{label}/{k}"), write(f"{ROOT}/unlabeled/a.png", image(50))),
        [(12, "cat dog"), (13, "cat dog unlabeled")],
    ),
    "an unread list": (
        IMAGES,
        lambda: (photos("{label}/{k}"), write(f"{ROOT}/test/a.txt", ["cat/0.png"])),
        [(12, "cat dog")],
    ),
    "missing images": (IMAGES, lambda: shards(*GAP), [(4, "cat dog")]),
    "missing texts": (TEXTS, lambda: shards(*GAP), [(4, "cat dog")]),
    "two sets of images": (IMAGES, lambda: shards("a/train", "b/train"), [(4, "cat dog")]),
    "two sets of texts": (TEXTS, lambda: shards("a/train-0-of-1", "b/train-0-of-1"), [(4, "cat dog")]),
    "a damaged card": (TEXTS, lambda: (table(), write(f"{ROOT}/README.md", "---\na: [\n---\n")), [(12, "cat dog")]),
    "corrected labels": (TEXTS, lambda: table(**{"vet's label": ["cat", "cat", "fox"]}), [(12, "cat fox")]),
    "-1": (TEXTS, lambda: table(label=[0, 1, 2, -1]), [(9, "0 1 2"), (12, "-1 0 1 2")]),
    "scores": (TEXTS, lambda: table(label=["1.10", "3.8"]), [(12, "1.10 3.8")]),
    "lists": (TEXTS, lambda: table(label=["no", "on", "no,on"]), [(12, "no no,on on")]),
    "a title or a split": (
        TEXTS,
        lambda: (table("cooking.csv"), table("web development.csv", 12)),
        [(12, "cat dog"), (24, "cat dog")],
    ),
    "answers rated 0": (CHATS, lambda: answers(completion="ab", label=[0, 1]), [(12, "")]),
    "pairs of answers": (CHATS, lambda: answers(**{"vet's chosen": "aa", "rejected": "bb"}), [(12, "")]),
}


@pytest.mark.slow
@pytest.mark.parametrize("doubt", DOUBTS)
def test_the_advice_of_a_doubt_can_be_pasted(doubt: str) -> None:
    recipe, make, expected = DOUBTS[doubt]
    make()
    model = "test_vit --model.pretrained false --model.image_size 32" if recipe == IMAGES else save_model(Path("base"))
    options = f"-c {recipe} --model.name {model} --data.val_fraction 0 --data.cache .cache"
    words = [*shlex.split(options), "--data.path", ROOT]
    with pytest.raises((BadInputError, ValueError)) as refusal:
        dopt_data(words)
    found = []
    for advice in pasted(refusal.value):
        report = dopt_data([*words, *advice])
        count = re.search(r"(\d+) (images for training|examples .*to train on)", report)[1]
        found.append((int(count), " ".join(re.findall(r"(?m)^(\S+)(?: +\d+){2,3}$", report))))
    assert found == expected


@pytest.mark.parametrize(
    "columns",
    [
        {"label_source": ["web", "mail", "web"], "label_confidence": [0.5, 0.9, 0.7]},
        {"label_id": [0, 1], "copy of label": LABELS},
        {"prediction": ["cat", "cat", "dog"]},
    ],
)
def test_other_columns_about_a_label_stop_no_run(columns: dict) -> None:
    table(**columns)
    assert texts(ROOT)["train"] == list(enumerate(LABELS))


@pytest.mark.parametrize("column", ["corrected_label", "gold_label", "LabelV2"])
@pytest.mark.parametrize("read", [texts, images])
def test_a_few_corrections_late_in_a_file_are_noticed(read, column: str) -> None:
    rows = [{"image": image(k), "text": f"t{k}", "label": k % 2, column: k % 2 if k < 99 else 0} for k in range(100)]
    write("a.parquet", rows)
    with pytest.raises(ValueError, match=f"both 'label' and '{column}'"):
        read("a.parquet")


def test_public_classes_stop_no_run() -> None:
    write("a.parquet", [{"img": image(k), "fine_label": k % 4, "coarse_label": k % 2} for k in range(8)])
    assert images("a.parquet")["train"] == [(k, str(k % 4)) for k in range(8)]
    for k, name in enumerate(["0", "1", "A", "maillot", "maillot, tank suit"]):
        write(f"set/{name}/{k}.png", image(k))
    assert sizes(images("set")) == [5, 0, 0]


def test_the_classes_that_a_data_set_declares_are_in_no_doubt() -> None:
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_list([{"image": image(k), "text": f"t{k}", "label": k % 2} for k in range(4)])
    rows.cast_column("label", datasets.ClassLabel(names=["none", "spam"])).to_parquet("a.parquet")
    data = LabeledTexts("a.parquet", val_fraction=0.0)
    data.preview(MODEL)
    assert data.classes == ["none", "spam"]
    assert images("a.parquet")["train"] == list(enumerate(2 * data.classes))


def test_masks_stop_a_run_unless_a_table_or_the_classes_decide() -> None:
    photos("{label}/{k}", "set")
    write("set/cat/0_mask.png", image(50))
    with pytest.raises(ValueError, match=r"0_mask\.png.*--data\.labels"):
        images("set")
    write("a.csv", [{"file": f"{k}.png", "label": label} for k, label in enumerate(LABELS)])
    assert images("set", labels="a.csv")["train"] == list(enumerate(LABELS))
    for k, name in enumerate(["gloves", "masks"]):
        write(f"safety/{name}/1.png", image(k))
    with pytest.raises(ValueError, match=r"--data\.classes"):
        images("safety")
    assert sizes(images("safety", classes=["gloves", "masks"])) == [2, 0, 0]


@pytest.mark.parametrize("read", [texts, images])
def test_only_shards_that_a_run_needs_and_nobody_has_passed_over_are_missing(read) -> None:
    shards(*GAP, "test-00000-of-00002")
    write(f"{ROOT}/train-00001-of-00003.parquet.part", b"\0")
    for path in (ROOT, f"{ROOT}/train*.parquet"):
        with pytest.raises(ValueError, match=r"1 shard.*missing: \S*train-00001-of-00003;"):
            read(path)
    assert sizes(read(f"{ROOT}/{GAP[0]}.parquet"))[0] == 2
    write(f"{ROOT}/train-00001-of-00003.parquet", [{"image": image(50), "text": "t50", "label": "cat"}])
    assert [sizes(read(path))[0] for path in (ROOT, f"{ROOT}/train-0000[02]*.parquet")] == [5, 4]
    with pytest.raises(ValueError, match="missing: test-00001-of-00002"):
        LabeledTexts(ROOT)._read_test(MODEL) if read is texts else PictureFolder(ROOT, cache=".cache").setup("test")


@pytest.mark.parametrize("kind", [LabeledTexts, PictureFolder])
def test_other_machines_may_have_the_missing_shards(kind: type, monkeypatch: pytest.MonkeyPatch) -> None:
    shards(*GAP)
    data = kind(ROOT, val_fraction=0.0, cache=".cache")
    data.trainer = trainer("auto", 1)
    monkeypatch.setattr("recipes._common.data_sharing.has_other_machines", lambda _: True)
    assert len(data._read(MODEL)[0] if kind is LabeledTexts else data._find("fit").splits["train"]) == 4


@pytest.mark.parametrize(
    ("name", "line", "is_near"),
    [
        ("top/test.txt", "data/images/cat/0.png", False),
        ("top/meta/val.txt", "cat/0", False),
        ("splits.csv", "top/data/images/cat/0.png,test", False),
        ("top/data/test/a.txt", "cat/0.png", True),
    ],
)
def test_only_the_parent_and_its_folders_are_searched(name: str, line: str, is_near: bool) -> None:
    photos("{label}/{k}", "top/data/images")
    write(name, [line.replace("cat/0", "fox/77")])
    write("top/other/cat/0.png", image(50))
    write("top/val.txt", ["other/cat/0.png", "0"])
    assert sizes(images("top/data/images")) == [12, 0, 0]
    write(name, [line])
    if not is_near:
        assert sizes(images("top/data/images")) == [12, 0, 0]
        return
    with pytest.raises(ValueError, match=f"{Path(name).name} may have splits"):
        images("top/data/images")


def test_a_list_further_away_stops_no_run_on_the_folder_of_one_split() -> None:
    for split in ("train", "test"):
        photos("{label}/{k}", f"top/images/{split}")
        write(f"top/{split}.txt", [f"images/{split}/cat/0.png", "dog/1.png"])
    write("top/splits.csv", ["images/train/cat/0.png,train", "images/test/cat/0.png,test"])
    assert sizes(images("top/images/train")) == sizes(images("top/images/test")) == [12, 0, 0]


def test_a_list_next_to_the_folder_of_its_split_holds_out_further_images() -> None:
    photos("train/{label}/{k}", "set")
    write("set/test/cat/0.png", image(50))
    write("set/test.txt", ["cat/0.png"])
    assert images("set")["test"] == [(50, "cat")]
    write("set/test.txt", ["cat/0.png", "train/dog/1.png"])
    assert (sizes(images("set")), images("set")["test"]) == ([11, 0, 2], [(1, "dog"), (50, "cat")])


def test_chats_that_begin_like_a_held_out_one_are_left_out_unless_that_is_a_greeting() -> None:
    def chat(*turns: str) -> dict:
        return {"messages": [{"role": ("user", "assistant")[k % 2], "content": text} for k, text in enumerate(turns)]}

    greeted = [chat("Hi", "Hello", f"q{k}", "a") for k in range(10, 16)]
    write("set/train.jsonl", [*(chat(f"q{k}", "a", "And?", "b") for k in range(4)), *greeted[1:]])
    write("set/val.jsonl", [chat("q0", "a", "Why?", "c"), chat("q1", "a"), greeted[0]])
    assert [number for number, _ in texts("set", TextData)["train"]] == [2, 3, 11, 12, 13, 14, 15]


def test_the_reader_of_bytes_stops_at_a_test_file() -> None:
    write("set/input.txt", 99 * "input")
    write("set/test.txt", 99 * "test")

    def windows(**options) -> set[bytes]:
        data = TextFolder("set", context=5, **options)
        data.setup("fit")
        return {bytes(window.tolist()) for window in data.train_dataloader().dataset}

    with pytest.raises(ValueError, match=r"train on test\.txt") as refusal:
        windows()
    assert windows(**advised(refusal.value)) == {b"inputi"}


def test_a_file_that_ends_within_a_token_is_refused() -> None:
    write("a.bin", bytes(range(1, 100)))
    with pytest.raises(ValueError, match=r"within a token.*--data\.dtype"):
        read_tokens(Path("a.bin"), None, 2)
    assert read_tokens(Path("a.bin"), "uint8", 2).tolist() == list(range(1, 100))


@pytest.mark.parametrize("depth", [100, 700, 50_000])
@pytest.mark.parametrize("brackets", [("[", "]"), ('{"a":', "}")])
def test_deep_json_is_read_or_named(depth: int, brackets: tuple[str, str]) -> None:
    write("a.jsonl", [f'{{"text": "t1", "label": "a", "tree": {brackets[0] * depth}1{brackets[1] * depth}}}'])
    try:
        found = texts("a.jsonl")["train"]
    except ValueError as error:
        found = str(error)
    assert found == [(1, "a")] or (depth > 100 and found.startswith("a.jsonl, line 1: is nested too deeply"))


@pytest.mark.slow
def test_the_photo_of_a_phone_is_read_and_a_larger_image_is_named() -> None:
    Image.new("L", (16320, 12240), 128).save("phone.jpg")
    assert reading.read("phone.jpg", 64).size == (2040, 1530)
    for side in (17_000, 30_000):  # Pillow itself only warns of the first
        write("map.pgm", f"P5 {side} {side} 255 ")
        with pytest.raises(ValueError, match=r"map\.pgm \(has more than 268,435,456 pixels"):
            reading.look("map.pgm")


@pytest.mark.slow
def test_a_fit_prints_no_control_character_of_a_name(capsys, monkeypatch, recwarn) -> None:
    for name in ("data", "reader"):
        monkeypatch.setattr(f"recipes.llm.finetune.{name}.rank_zero_info", print)
    table("re\x1b[31md.csv", label=["cat", "dog", ""])
    options = f"--model.name {save_model(Path('base'))} --trainer.accelerator cpu --trainer.strategy auto"
    path = shlex.quote(f"{ROOT}/re\x1b[31md.csv")
    dopt(
        f"fit -c llm/classify {options} --trainer.max_steps 1 --data.batch_size 2 --data.cache tokens --data.path {path}"
    )
    said = "".join([*capsys.readouterr(), *(str(each.message) for each in recwarn)])
    assert "re\\x1b[31md.csv: 7 examples" in said
    assert "re\x1b" not in said
