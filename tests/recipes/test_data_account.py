"""Splits and labels are followed or asked for, each advice gives the right counts, and held-out content is not trained on."""

from __future__ import annotations

import json
import warnings
from collections import Counter
from pathlib import Path

import pytest
from lightning.pytorch import Trainer

from recipes.llm.classify import LabeledTexts
from recipes.llm.data import TextFolder
from recipes.llm.finetune import TextData
from tests.support.image_folders import write_tar
from tests.support.layouts import MODEL, advised, image, images, sizes, texts, write

pytestmark = pytest.mark.filterwarnings("ignore")
LABELS = ["cat", "dog"] * 6
TEXT = "t{} is longer than a name"
KINDS = ["texts", "chats", "table", "shard"]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def reader(kind: str, label: str = "label", **columns: list):
    """Write twelve rows with further columns, which repeat their values, and return what reads them."""
    rows = []
    for k in range(12):
        text = TEXT.format(k)
        inputs = {"chats": {"prompt": text, "completion": "a"}, "texts": {"text": text}}
        inputs |= {"table": {"file": f"{k}.png"}, "shard": {"image": image(k)}}
        rows.append(inputs[kind] | {label: LABELS[k]} | {name: own[k // 2 % len(own)] for name, own in columns.items()})
        if kind == "table":
            write(f"set/{k}.png", image(k))
    write("set/a.parquet" if kind == "shard" else "set/a.jsonl", rows)
    if kind in ("table", "shard"):
        return lambda **options: images("set", **options)
    return lambda **options: texts("set", TextData if kind == "chats" else LabeledTexts, **options)


def refusal(read, **options) -> str:
    with pytest.raises(ValueError, match=r"--data\.") as raised:
        read(**options)
    return str(raised.value)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ({"split": ["train", "id_val", "ood_test"]}, [4, 4, 4]),
        ({"Usage": ["Training", "PublicTest", "PrivateTest"]}, [4, 0, 8]),
        ({"group": ["", "", "test"]}, [8, 0, 4]),
        ({"meta": [{"split": "train"}, {"split": "dev"}]}, [6, 6, 0]),
        ({"is_train": [1, 1, 0]}, [8, 0, 4]),
        ({"isTest": [False, False, True], "split": ["train", "train", "test"]}, [8, 0, 4]),
        ({"is_train": [1, 1, None]}, [8, 0, 4]),
        ({"Test?": ["", "", "x"]}, [8, 0, 4]),
        ({"Use for training": ["Y", "Y", "N"]}, [8, 0, 4]),
        ({"is_val": [0, 1, 0], "is_test": [0, 0, 1]}, [4, 4, 4]),
        ({"train": [1, 0, 0], "val": [0, 1, 0], "test": [0, 0, 1]}, [4, 4, 4]),
        ({"stage": ["early development", "adult"], "test": ["pcr", "antigen"]}, [12, 0, 0]),
        ({"is_valid": [False, False, True]}, [8, 4, 0]),
        ({"is_valid": [True, True, False]}, [12, 0, 0]),
        ({"dataset": ["vienna", "graz"], "about": ["web development", "a test", "food"]}, [12, 0, 0]),
        ({"about": ["web development", "a test"]}, [12, 0, 0]),
        ({"name": ["Train", "Test", "Bus", "Car", "Ship", "Tram"]}, [12, 0, 0]),
        ({"stage": ["early development"]}, [12, 0, 0]),
        ({"split": ["default"], "passed_test": [0, 1]}, [12, 0, 0]),
    ],
)
def test_a_column_is_judged_by_its_values(kind: str, columns: dict, expected: list[int], capsys) -> None:
    read = reader(kind, **columns)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert sizes(read()) == expected
    assert "column" not in capsys.readouterr().err + "".join(str(each.message) for each in caught)


@pytest.mark.parametrize("kind", KINDS)
def test_options_choose_among_the_splits_of_a_column(kind: str) -> None:
    read = reader(kind, split=["train", "extra", "test"])
    assert "--data.split A+B" in (said := refusal(read))
    assert sizes(read(split="train")) == [4, 0, 4]
    assert sizes(read(split="train+extra")) == [8, 0, 4]
    assert sizes(read(split="train", val_split="extra")) == [4, 4, 4]
    assert sizes(read(**advised(said, 1))) == sizes(read(split="all")) == [12, 0, 0]
    assert "--data.val_split" in refusal(read, split="train", val_split="dev")
    assert "--data.split_by" in refusal(read, split_by="fold")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("partition", [0, 1, 2]),
        ("split_id", [0, 1, 2]),
        ("set", ["tr", "va", "te"]),
        ("subset", ["train", "query", "gallery"]),
        ("is_train", [1, 0, "#N/A"]),
        ("split", ["train", "test", 20 * "a note "]),
        ("is_train", ["WAHR", "FALSCH", "FALSCH"]),
    ],
)
def test_splits_with_other_names_are_asked_for(kind: str, column: str, values: list) -> None:
    read = reader(kind, **{column: list(map(str, values))})
    assert "--data.split A+B" in refusal(read)
    assert [number for number, _ in read(split=str(values[0]))["train"]] == [0, 1, 6, 7]


@pytest.mark.parametrize("kind", KINDS)
def test_the_rows_below_a_merged_cell_are_not_taken_for_training(kind: str) -> None:
    read = reader(kind, split=["train", "", "", "test", "", ""])
    assert "'empty'" in refusal(read)
    assert [sizes(read(split=split)) for split in ("train", "train+empty")] == [[2, 0, 2], [10, 0, 2]]


@pytest.mark.parametrize("kind", KINDS)
def test_two_folds_of_one_size_differ(kind: str) -> None:
    read = reader(kind, first=["train", "test"], second=["test", "train"])
    assert "--data.split_by" in refusal(read)
    assert read(split_by="first")["train"] == read(split_by="second")["test"]


@pytest.mark.parametrize("kind", ["texts", "table", "shard"])
def test_two_columns_of_labels_with_equal_counts_differ(kind: str) -> None:
    read = reader(kind, label="target", category=["a", "b"])
    assert read(**advised(refusal(read)))["train"] == list(enumerate(LABELS))


@pytest.mark.parametrize("kind", ["texts", "table", "shard"])
def test_splits_are_no_labels(kind: str) -> None:
    read = reader(kind, label="target", category=["train", "train", "test"])
    found = read(**advised(refusal(read)))
    assert (sizes(found), {label for _, label in found["train"]}) == ([8, 0, 4], {"cat", "dog"})


@pytest.mark.parametrize("kind", KINDS)
def test_one_of_two_columns_of_splits_is_chosen(kind: str) -> None:
    read = reader(kind, first=["train", "test"], second=["train", "train", "test"])
    assert "--data.split_by" in refusal(read)
    assert [sizes(read(split_by=name)) for name in ("first", "second")] == [[6, 0, 6], [8, 0, 4]]


@pytest.mark.parametrize("kind", ["texts", "table", "shard"])
def test_one_of_two_columns_of_labels_is_chosen(kind: str) -> None:
    read = reader(kind, label="target", category=["a", "b", "c"])
    assert [label for _, label in read(**advised(refusal(read)))["train"]] == LABELS
    assert [label for _, label in reader(kind, category=["a", "b", "c"])()["train"]] == LABELS


@pytest.mark.parametrize("kind", ["texts", "chats", "shard"])
def test_partitions_are_columns(kind: str) -> None:
    for k, label in enumerate(LABELS):
        row = {"texts": {"text": f"t{k}"}, "chats": {"prompt": f"q{k}", "answer": "a"}, "shard": {"image": image(k)}}
        write(f"set/is_test={k // 8}/label={label}/{k}.{'parquet' if kind == 'shard' else 'csv'}", [row[kind]])
    found = images("set") if kind == "shard" else texts("set", TextData if kind == "chats" else LabeledTexts)
    rows = [(k, "" if kind == "chats" else label) for k, label in enumerate(LABELS)]
    assert found == {"train": rows[:8], "val": [], "test": rows[8:]}


def test_a_row_number_is_no_file() -> None:
    for k in range(12):
        write(f"set/{k}.png", image(k))
    truth = list(enumerate(LABELS))
    write("set/a.csv", [{"id": 11 - k, "photo": f"{k}.png", "label": label} for k, label in truth])
    assert images("set")["train"] == truth
    write("set/a.csv", [{"id": 11 - k, "photo": k, "label": label} for k, label in truth])
    assert images("set", **advised(refusal(lambda: images("set"))))["train"] == truth


def test_a_table_that_contradicts_the_folders_is_chosen_or_not() -> None:
    for k in range(12):
        write(f"set/{('north', 'south')[k // 6]}/{k}.png", image(k))
    write("set/a.csv", [{"file": f"{k}.png", "label": label} for k, label in enumerate(LABELS)])
    said = refusal(lambda: images("set"))
    assert images("set", **advised(said))["train"] == list(enumerate(LABELS))
    assert Counter(label for _, label in images("set", **advised(said, 1))["train"]) == {"north": 6, "south": 6}


@pytest.mark.parametrize(
    ("pattern", "outcome"),
    [
        ("fold{half}/{label}", "read"),
        ("images/train/{label}", "read"),
        ("train/images/{label}", "read"),
        ("{label[0]}/{label}", "read"),
        ("{label}/202{half}", "read"),
        ("{label}/clip{k}", "read"),
        ("site_{half}/{label}", "refused"),
        ("202{half}/{label}", "refused"),
        ("{place}/{label}", "refused"),
        ("{label}/{label}-{place}", "read"),
    ],
)
def test_the_level_of_the_classes(pattern: str, outcome: str, capsys) -> None:
    for k, label in enumerate(LABELS):
        write(f"set/{pattern.format(k=k, half=k // 6, label=label, place=('rome', 'oslo')[k // 6])}/{k}.png", image(k))
    if outcome == "read":
        assert images("set")["train"] == list(enumerate(LABELS))
        assert "warning" not in capsys.readouterr().err
        return
    said = refusal(lambda: images("set"))
    assert images("set", **advised(said, 1))["train"] == list(enumerate(LABELS))
    assert {label for _, label in images("set", **advised(said))["train"]}.isdisjoint(LABELS)
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize("outer", ["fold{}", "site_{}"])
def test_the_level_of_the_classes_of_documents(outer: str) -> None:
    for k, label in enumerate(LABELS):
        write(f"set/{outer.format(k // 6)}/{label}/{k}.txt", f"t{k}")
    if outer == "fold{}":
        assert texts("set")["train"] == list(enumerate(LABELS))
        return
    assert "--data.classes" in refusal(lambda: texts("set"))
    assert texts("set", classes=["cat", "dog"])["train"] == list(enumerate(LABELS))
    assert Counter(label for _, label in texts("set", classes=["site_0", "site_1"])["train"]) == {
        "site_0": 6,
        "site_1": 6,
    }


@pytest.mark.parametrize(("top", "inner"), [(("cat", "dog"), ("rome", "oslo")), (("rome", "oslo"), ("cat", "dog"))])
def test_the_level_of_the_classes_in_several_archives(top: tuple, inner: tuple) -> None:
    for k, name in enumerate(top):
        write_tar(Path(f"set/{name}.tar"), {f"{name}/{own}/1.png": image(2 * k + j) for j, own in enumerate(inner)})
    said = refusal(lambda: images("set"))
    for number, classes in enumerate((top, inner)):
        assert Counter(label for _, label in images("set", **advised(said, number))["train"]) == dict.fromkeys(
            classes, 2
        )


def test_a_folder_that_may_be_a_split_or_a_class_is_asked_for() -> None:
    for k, label in enumerate([*LABELS, "test"]):
        write(f"set/{label}/{k}.png", image(k))
        write(f"other/{'extra' if label == 'test' else f'train/{label}'}/{k}.png", image(k))
    assert images("set", **advised(refusal(lambda: images("set"))))["train"] == list(enumerate(LABELS))
    assert sizes(images("set", classes=["cat", "dog", "test"])) == [13, 0, 0]
    assert "pass it as --data.path" in refusal(lambda: images("other"))
    assert images("other/train")["train"] == list(enumerate(LABELS))
    assert sizes(images("other", classes=["extra", "train"])) == [13, 0, 0]


def test_shards_that_may_be_splits_are_not_joined() -> None:
    for k, (tar, stem) in enumerate([("train", "clean"), ("extra", "blur")]):
        write_tar(Path(f"tars/{tar}.tar"), {f"{LABELS[j]}/{j}.png": image(j) for j in (2 * k, 2 * k + 1)})
        write(
            f"set/{stem}-00000-of-00001.parquet", [{"image": image(j), "label": LABELS[j]} for j in (2 * k, 2 * k + 1)]
        )
    assert sizes(images("tars", **advised(refusal(lambda: images("tars"))))) == [4, 0, 0]
    assert sizes(images("set", **advised(refusal(lambda: images("set"))))) == [4, 0, 0]
    assert (
        images("tars/train.tar")
        == images("set", split="clean")
        == {"train": [(0, "cat"), (1, "dog")], "val": [], "test": []}
    )


@pytest.mark.parametrize("path", ["set", "set/images"])
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("train_test_split.xlsx", b"PK\3\4"),
        ("test_idx.npy", b"\x93NUMPY"),
        ("splits/test", ["cat/0.png"]),
        ("splits/test/files.txt", ["cat/0.png"]),
        ("split.yaml", ["test:", "- cat/0.png"]),
        ("test.txt", ["cat/0.jpg"]),
        ("test.txt", "cat/0.png\ncat/caf\xe9.png".encode("latin-1")),
        ("division.csv", ["train,test", "1.png,0.png", "2.png,"]),
    ],
)
def test_a_file_that_may_list_held_out_images_stops_a_run_if_it_is_among_them_or_has_their_paths(
    path: str, name: str, content
) -> None:
    for k, label in enumerate(LABELS):
        write(f"set/images/{label}/{k}.png", image(k))
    write(f"set/{name}", content)
    stops = path == "set" or name in ("splits/test", "split.yaml") or content[:3] == b"cat"
    assert sizes(images(path, **(advised(refusal(lambda: images(path))) if stops else {}))) == [12, 0, 0]


@pytest.mark.parametrize("kind", [LabeledTexts, TextData])
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("test_ids.txt", ["r8", "r9"]),
        ("splits/test.txt", ["r8", "r9"]),
        ("splits.csv", ["id,split", "r0,train", "r1,train", "r8,test"]),
        ("split.json", '{"train": [0, 1], "test": [8]}'),
        ("test_idx.npy", b"\x93NUMPY"),
    ],
)
def test_a_list_of_rows_outside_the_path_may_be_about_any_data(kind: type, name: str, content) -> None:
    rows = [{"id": f"r{k}", "text": f"t{k}", "label": label} for k, label in enumerate(LABELS)]
    rows = rows if kind is LabeledTexts else [row | {"prompt": row["text"], "completion": "a"} for row in rows]
    write("set/a.jsonl", rows)
    write(f"set/{name}", content)
    assert sizes(texts("set/a.jsonl", kind)) == [12, 0, 0]
    write("set/train.jsonl", rows[:8])
    assert sizes(texts("set/train.jsonl", kind)) == [8, 0, 0]
    write("set/a.jsonl", [row | {"split": "train" if k < 8 else "test"} for k, row in enumerate(rows)])
    assert sizes(texts("set/a.jsonl", kind)) == [8, 0, 4]


@pytest.mark.parametrize("place", ["set", "set/docs"])
def test_a_list_of_held_out_documents_stops_a_run(place: str) -> None:
    for k, label in enumerate(LABELS):
        write(f"set/docs/{label}/{k}.txt", f"t{k}")
    write(f"{place}/test.txt", ["cat/0.txt", "dog/1.txt"])
    assert sizes(texts("set/docs", **advised(refusal(lambda: texts("set/docs"))))) == [12, 0, 0]


def test_files_of_other_data_stop_no_run() -> None:
    write("set/a.csv", [{"id": k, "text": f"t {k}", "label": label} for k, label in enumerate(LABELS)])
    for k, label in enumerate(LABELS):
        write(f"set/photos/{label}/p{k}.png", image(k))
    write("set/test.csv", [{"id": k, "text": f"t {k}"} for k in range(12)])
    write("set/val.txt", ["The 2 of them met in room 7."])
    write("set/playlists/splits.json", '{"test": [1, 2]}')
    write("set/test.npy", b"\x93NUMPY")
    assert sizes(texts("set/a.csv")) == sizes(images("set/photos")) == [12, 0, 0]


def test_an_object_with_a_list_for_each_split_is_followed() -> None:
    rows = [{"text": f"t{k}", "label": label} for k, label in enumerate(LABELS)]
    write("a.json", json.dumps({"train": rows[:8], "test": rows[8:]}))
    assert sizes(texts("a.json")) == [8, 0, 4]


@pytest.mark.parametrize("names", [["train_ids.npy", "test_ids.npy"], ["splits.json"]])
def test_lists_that_are_not_understood_stop_a_run(names: list[str]) -> None:
    for k, label in enumerate(LABELS):
        write(f"set/{label}/{k}.png", image(k))
    for name in names:
        write(f"set/{name}", "[1, 2]")
    assert sizes(images("set", **advised(refusal(lambda: images("set"))))) == [12, 0, 0]
    write("set/train.txt", [f"{label}/{k}.png" for k, label in enumerate(LABELS[:8])])
    write("set/test.txt", [f"{label}/{k}.png" for k, label in enumerate(LABELS[8:], 8)])
    assert sizes(images("set")) == [8, 0, 4]


@pytest.mark.parametrize("kind", ["texts", "shard"])
def test_what_other_tools_have_discarded_is_no_data(kind: str) -> None:
    read = reader(kind)
    rows = [{"text": "t50", "label": "fox"} if kind == "texts" else {"image": image(50), "label": "fox"}]
    for folder in ("_temporary/0", "$RECYCLE.BIN/S-1", "#recycle"):
        write(f"set/{folder}/b.parquet", rows)
    assert sizes(read()) == [12, 0, 0]
    write("set/b.parquet", rows)
    write("set/_delta_log/0.json", '{"remove": {"path": "b.parquet"}}')
    for path in ("set", "set/*.parquet"):
        with pytest.raises(ValueError, match=r"Delta.*save the rows in another folder"):
            (texts if kind == "texts" else images)(path)
    (kept,) = Path("set").glob("a.*")  # the rows that a library for Delta gives
    write(f"saved/{kept.name}", kept.read_bytes())
    assert sizes((texts if kind == "texts" else images)("saved")) == [12, 0, 0]


@pytest.mark.parametrize("kind", ["texts", "table", "shard"])
def test_an_empty_column_of_labels_is_named(kind: str) -> None:
    read = reader(kind, label="kind", **{"class": [None]})
    assert "the column 'class' is empty in all rows" in refusal(read)
    inputs = {"texts": "text", "table": "file", "shard": "image"}[kind]
    assert read(columns=[inputs, "kind"])["train"] == list(enumerate(LABELS))


@pytest.mark.parametrize(("kind", "column"), [("texts", "text"), ("chats", "completion"), ("table", "file")])
def test_an_empty_column_of_inputs_is_named(kind: str, column: str) -> None:
    read = reader(kind, split=["train", "test"], **{column: [""]})
    assert f"the column {column!r} is empty in all rows" in refusal(read)


def test_empty_texts_are_not_taken_for_held_out_ones() -> None:
    write("a.csv", [{"text": "", "split": split} for split in ("train", "test")])
    assert "the column 'text' is empty in all rows" in refusal(lambda: texts("a.csv", TextData))


def test_recycled_images_are_no_class() -> None:
    for k, label in enumerate([*LABELS, "$RECYCLE.BIN", "cat/tmp"]):
        write(f"set/{label}/{k}.png", image(k))
    assert images("set")["train"] == list(enumerate(LABELS))


@pytest.mark.parametrize("kind", [LabeledTexts, TextData])
@pytest.mark.parametrize("cache", [None, "tokens"])
def test_the_file_that_the_splits_were_cut_from_adds_nothing(kind: type, cache: str | None) -> None:
    rows = [{"text": f"t{k}", "label": label} for k, label in enumerate(LABELS)]
    rows = rows if kind is LabeledTexts else [{"prompt": row["text"], "completion": "a"} for row in rows]
    for name, own in {"train": rows[:6], "val": rows[6:8], "test": rows[8:], "all": rows}.items():
        write(f"set/{name}.jsonl", own)
    for _ in range(2):
        with pytest.warns(UserWarning, match=r"12 row\(s\) of all.jsonl are left out"):
            assert sizes(texts("set", kind, cache=cache)) == [6, 2, 4]
    write("set/test.jsonl", rows[4:6] + rows[8:])
    assert [number for number, _ in texts("set", kind, cache=cache)["train"]] == [0, 1, 2, 3]


def test_the_document_that_the_splits_were_cut_from_is_refused() -> None:
    lines = [f"line {k}" for k in range(20)]
    for name, own in {"all": lines, "train": lines[:10], "test": lines[10:]}.items():
        write(f"set/{name}.txt", own)
    assert "all.txt has every line of" in refusal(lambda: TextData("set")._read(MODEL))
    Path("set/all.txt").unlink()
    train, _ = TextData("set", val_fraction=0.0)._read(MODEL)
    assert MODEL.tokenizer.decode(train.row(0)[0], skip_special_tokens=True).splitlines() == lines[:10]


def test_a_test_file_without_labels_holds_out_its_texts() -> None:
    write("set/train.csv", [{"text": f"t{k}", "label": label} for k, label in enumerate(LABELS)])
    write("set/test.csv", [{"id": k, "text": f"t{k}"} for k in range(8, 16)])
    assert texts("set")["train"] == list(enumerate(LABELS[:8]))


def test_validation_on_all_rows_of_training_is_named() -> None:
    for name in ("a", "b"):
        write(f"{name}.jsonl", [{"prompt": f"q{k}", "completion": "a"} for k in range(3)])
    assert "3 example(s) for validation are also trained on" in TextData("a.jsonl", val_path="b.jsonl").preview(MODEL)


def private(path: str, **options) -> list[int]:
    data = TextData(path, **options)
    data.private = True
    return [len(split) for split in data._read(MODEL)]


@pytest.mark.parametrize("held_out", ["val", "test"])
def test_a_private_run_stops_at_a_copy_of_a_held_out_row(held_out: str) -> None:
    rows = [{"prompt": f"q{k}", "completion": "a"} for k in range(6)]
    write("set/train.jsonl", rows)
    write(f"set/{held_out}.jsonl", [{"prompt": "q5", "completion": "b"}])
    with pytest.raises(ValueError, match=r"train\.jsonl, line 6: .*remove such rows"):
        private("set", val_fraction=0.0)
    write("set/train.jsonl", rows[:5])
    assert private("set", val_fraction=0.0)[0] == 5


@pytest.mark.parametrize(
    "rows",
    [
        [{"prompt": f"q{k % 2}", "completion": f"a{k}"} for k in range(10)],
        10 * [{"text": "a sentence of 28 characters."}],
    ],
)
def test_a_private_run_holds_out_nothing_that_it_trains_on(rows: list) -> None:
    write("a.jsonl", rows)
    write("b.jsonl", [{"prompt": "q7", "completion": "a"}])
    said = refusal(lambda: private("a.jsonl", context=64))
    assert "--data.val_path" in said
    everything = len(TextData("a.jsonl", context=64, val_fraction=0.0)._read(MODEL)[0])
    assert private("a.jsonl", context=64, val_fraction=float(advised(said)["val_fraction"])) == [everything, 0]
    assert private("a.jsonl", context=64, val_path="b.jsonl") == [everything, 1]


def test_rows_that_are_all_held_out_can_be_trained_on() -> None:
    read = reader("texts", split=["test"])
    assert sizes(read(**advised(refusal(read)))) == [12, 0, 0]


def test_the_rows_of_a_test_path_are_not_trained_on() -> None:
    read = reader("texts")
    write("new.csv", [{"text": TEXT.format(k), "label": LABELS[k]} for k in range(2)])
    assert sizes(read(test_path="new.csv")) == [10, 0, 2]


def test_a_named_table_is_tested_on_its_test_rows() -> None:
    reader("texts", split=["train", "extra", "test"])
    assert len(LabeledTexts("set", test_path="set", split="all")._read_test(MODEL)) == 4  # as `dopt test` sets them


def test_the_images_of_a_test_path_are_not_trained_on() -> None:
    read = reader("shard")
    write("new/cat/0.png", image(0))
    assert sizes(read(test_path="new")) == [11, 0, 0]


def test_a_held_out_document_is_not_trained_on() -> None:
    write("set/train.jsonl", [{"text": "first"}, {"text": "second"}])
    write("set/test.jsonl", [{"text": "second"}])
    train, _ = TextData("set", val_fraction=0.0)._read(MODEL)
    assert MODEL.tokenizer.decode(train.row(0)[0], skip_special_tokens=True) == "first"


@pytest.mark.parametrize("name", ["wiki.{}.txt", "{}/a.txt"])
def test_the_reader_of_bytes_trains_on_held_out_files_only_in_a_resumed_run(name: str) -> None:
    for split in ("train", "test"):
        write(f"set/{name.format(split)}", 99 * split)

    def windows(pattern=None, trainer=None):
        data = TextFolder("set", pattern, context=5)
        data.trainer = trainer
        data.setup("fit")
        return {bytes(window.tolist()) for window in data.train_dataloader().dataset}

    with pytest.raises(ValueError, match=f"train on {name.format('test')}; .*pattern"):
        windows()
    assert windows(name.format("train")) == {b"traint"}
    resumed = Trainer(accelerator="cpu", logger=False)
    resumed.ckpt_path = "last.ckpt"
    with pytest.raises(ValueError, match="would also train on"):
        windows(trainer=resumed)


def test_copies_of_held_out_images_are_not_trained_on() -> None:
    for split, numbers in {"train": range(8), "val": (0, 8), "test": (1, 9)}.items():
        for k in numbers:
            write(f"set/{split}/{LABELS[k]}/{split}{k}.png", image(k))
        write(f"shards/{split}.parquet", [{"image": image(k), "label": LABELS[k]} for k in numbers])
    assert images("set")["train"] == images("shards")["train"] == list(enumerate(LABELS))[2:8]


def test_chats_with_one_prompt_stay_on_one_side() -> None:
    prompts = [*range(20), *range(20), *[99] * 30]
    write("a.jsonl", [{"prompt": f"q{number}", "completion": f"a{k}"} for k, number in enumerate(prompts)])
    found = texts("a.jsonl", TextData, val_fraction=0.1)
    assert sizes(found) == [64, 6, 0]
    assert set(found["train"]).isdisjoint(found["val"])
    write("b.jsonl", [{"prompt": "q99", "completion": "another"}])
    assert sizes(texts("a.jsonl", TextData, val_path="b.jsonl")) == [40, 1, 0]


def test_one_prompt_for_all_chats_still_trains() -> None:
    rows = [{"prompt": "Tell 1 joke.", "completion": f"a{k}"} for k in range(10)]
    write("set/train.jsonl", rows)
    write("set/test.jsonl", rows[:1])
    assert [len(split) for split in TextData("set", val_fraction=0.2)._read(MODEL)] == [8, 1]


def test_the_account_is_printed_and_an_unused_context_is_named() -> None:
    rows = [
        {"id": k, "instruction": f"q{k}", "context": "c", "response": "a", "set": "test" * (k < 2)} for k in range(6)
    ]
    write("a.csv", rows)
    lines = TextData("a.csv", val_fraction=0.0).preview(MODEL).splitlines()
    assert lines[1] == "splits: 'set'; inputs: 'instruction', 'context', 'response'; unused columns: 'id'"
    assert "q2" in lines[2]
    assert "unused columns: 'id', 'context'" in TextData("a.csv", columns=["instruction", "response"]).preview(MODEL)


def test_an_unused_input_is_trained_on_once_the_columns_name_it() -> None:
    write("a.csv", [{"title": f"h{k + 50}", "text": f"t{k}", "label": label} for k, label in enumerate(LABELS)])
    assert texts("a.csv")["train"] == list(enumerate(LABELS))
    assert texts("a.csv", columns=["title", "text", "label"])["train"] == list(enumerate(LABELS, 50))
