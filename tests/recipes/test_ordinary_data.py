"""Ordinary data need no option, no input is dropped in silence, and other files are left alone."""

from __future__ import annotations

import json
import uuid
from pathlib import Path

import pyarrow
import pytest
from pyarrow import feather, parquet

from lightning_dopt.files import read_text
from recipes.llm.classify import LabeledTexts
from recipes.llm.finetune import TextData
from recipes.llm.inputs import PromptInputs
from tests.support.layouts import MODEL, advised, image, images, sizes, texts, write

pytestmark = pytest.mark.filterwarnings("ignore")
LABELS = ["cat", "dog"] * 6


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def photos(root: str = "data/photos") -> None:
    for k, label in enumerate(LABELS):
        write(f"{root}/{label}/{k}.png", image(k))


def records(path: str, kind: type[TextData] = TextData, **options) -> list:
    data = kind(path, val_fraction=0.0, **options)
    data._read(MODEL)
    return [record for file in data._files for _, record in data._records(file)]


@pytest.mark.parametrize("place", ["data", "data/tickets", "data/meta"])
@pytest.mark.parametrize("entry", ["{k}", "{k}.png", "sketches/{label}/{k}.png"])
def test_the_lists_of_other_data_divide_nothing(place: str, entry: str) -> None:
    photos()
    entries = [entry.format(k=k, label=label) for k, label in enumerate(LABELS)]
    for split, own in {"train": entries[:4], "test": entries[4:]}.items():
        write(f"{place}/{split}.csv", [{"id": each, "intent": "refund"} for each in own])
        write(f"{place}/{split}.txt", own)
        write(f"{place}/{split}.json", json.dumps(own))
    assert sizes(images("data/photos")) == [12, 0, 0]


@pytest.mark.parametrize("entry", ["{}", "{}.png", "photos/{}.png", "/mnt/old/photos/{}.png", ".\\{}.png"])
def test_a_list_with_the_paths_of_the_images_is_followed_and_named(entry: str, capsys, monkeypatch) -> None:
    monkeypatch.setattr("recipes.vision.pictures.rank_zero_info", print)
    photos()
    write("data/meta/test.txt", [entry.format("cat/0"), entry.format("dog/1"), "sketches/cat/2.png"])
    assert images("data/photos")["test"] == [(0, "cat"), (1, "dog")]
    assert f"splits: {Path('data/meta/test.txt')}" in capsys.readouterr().out


@pytest.mark.parametrize("place", ["data", "data/annotations"])
@pytest.mark.parametrize("entry", ["pet_{}", "pet_{}.png", "{}.png"])
@pytest.mark.parametrize("form", ["table", "lists"])
def test_lists_with_bare_names_are_named_and_followed_on_request(place, entry, form, capsys, monkeypatch) -> None:
    monkeypatch.setattr("recipes.vision.pictures.rank_zero_info", print)
    names = [entry.format(k) for k in range(12)]
    for k, label in enumerate(LABELS):
        write(f"data/photos/{label}/{Path(names[k]).stem}.png", image(k))
    rows = [{"image_id": name, "split": "train" if k < 8 else "test"} for k, name in enumerate(names)]
    files = {"splits.csv": rows} if form == "table" else {"train.txt": names[:8], "test.txt": names[8:]}
    for file, content in files.items():
        write(f"{place}/{file}", content)
    assert sizes(images("data/photos")) == [12, 0, 0]
    assert str(Path(place, min(files))) in capsys.readouterr().out.partition("--data.split_by follows one")[2]
    pattern = "splits.csv" if form == "table" else "t*.txt"
    assert images("data/photos", split_by=pattern)["test"] == list(enumerate(LABELS))[8:]


def test_a_flat_folder_takes_its_classes_from_tables_of_its_paths() -> None:
    rows = [{"image_id": f"ISIC_{k}.png", "dx": label} for k, label in enumerate(LABELS)]
    for k in range(12):
        write(f"ham/images/ISIC_{k}.png", image(k))
    write("ham/train.csv", rows[:8])
    write("ham/test.csv", rows[8:])
    truth = list(enumerate(LABELS))
    assert images("ham/images") == {"train": truth[:8], "val": [], "test": truth[8:]}
    write("ham/train.csv", [row | {"image_id": Path(row["image_id"]).stem} for row in rows[:8]])
    assert images("ham/images", labels="ham/train.csv")["train"] == truth[:8]


def test_names_that_several_images_have_divide_nothing() -> None:
    for k, label in enumerate(LABELS):
        write(f"data/photos/{label}/img_{k // 2}.png", image(k))
    write("data/train.txt", [f"img_{k}.png" for k in range(4)])
    write("data/test.txt", ["img_4.png", "img_5.png"])
    assert sizes(images("data/photos")) == [12, 0, 0]


@pytest.mark.parametrize(("name", "pattern"), [("data/test.txt", "test.txt"), ("far/away/test.txt", "far/*/*.txt")])
def test_a_list_that_the_user_names_needs_no_paths(name: str, pattern: str) -> None:
    photos()
    write(name, ["0", "1"])
    assert sizes(images("data/photos")) == [12, 0, 0]
    assert sizes(images("data/photos", split_by=pattern)) == [10, 0, 2]


@pytest.mark.parametrize(
    "labels",
    [
        ["-1", "0", "1"],
        ["deer", "empty", "unknown"],
        ["1", "2", "K"],
        ["billing", "billing/refund", "none"],
    ],
)
def test_ordinary_labels_are_classes(labels: list[str]) -> None:
    truth = list(enumerate(labels * 2))
    write("a.csv", [{"text": f"t{k}", "label": label} for k, label in truth])
    write("a.parquet", [{"image": image(k), "label": label} for k, label in truth])
    assert texts("a.csv")["train"] == images("a.parquet")["train"] == truth


def test_rare_classes_are_trained_on_and_counted() -> None:
    labels = [*LABELS * 10, *(f"rare{k}" for k in range(30))]
    write("a.csv", [{"text": f"t{k}", "label": label} for k, label in enumerate(labels)])
    assert {label for _, label in texts("a.csv", val_fraction=0.3)["train"]} == set(labels)
    assert "32 classes; 30 with one example: 'rare0'" in LabeledTexts("a.csv").preview(MODEL)


def test_a_small_sample_of_many_classes_needs_no_option() -> None:
    write("a.csv", [{"text": f"t{k}", "label": f"intent{k % 30}"} for k in range(40)])
    assert "30 classes; 20 with one example" in LabeledTexts("a.csv").preview(MODEL)


@pytest.mark.parametrize("label", ["Headline{}", "1{}"])
def test_a_column_with_another_value_in_nearly_each_row_needs_a_decision(label: str) -> None:
    write("a.csv", [{"text": f"t{k}", "target": label.format(k % 598)} for k in range(600)])
    with pytest.raises(ValueError, match="598 classes in 600 examples may be no labels") as refusal:
        LabeledTexts("a.csv").preview(MODEL)
    assert "598 classes" in LabeledTexts("a.csv", **advised(refusal.value)).preview(MODEL)


@pytest.mark.parametrize(("rows", "classes"), [(30, 30), (100, 70)])
def test_a_sample_may_have_most_classes_only_once(rows: int, classes: int) -> None:
    write("a.csv", [{"text": f"t{k}", "label": f"intent{k % classes}"} for k in range(rows)])
    assert f"{classes} classes" in LabeledTexts("a.csv").preview(MODEL)


@pytest.mark.parametrize("splits", [["train"], ["train", "val"]])
def test_the_targets_of_a_regression_are_refused_in_a_short_line(splits: list[str]) -> None:
    for start, split in enumerate(splits):
        write(f"set/{split}.jsonl", [{"text": f"{split} {k}", "target": start + k / 701} for k in range(500)])
    with pytest.raises(ValueError, match=r"look like scores.*--data\.classes") as refusal:
        LabeledTexts("set").preview(MODEL)
    assert len(str(refusal.value)) < 300


@pytest.mark.parametrize("labels", [[0.25, 0.5], ["2.5E-01", "5.0E-01"], [1e-05, 2e-05], [1e-08, 0]])
def test_fractions_are_classes_only_on_request(labels: list) -> None:
    write("a.jsonl", [{"text": f"t{k}", "label": labels[k % 2]} for k in range(12)])
    with pytest.raises(ValueError, match="look like scores") as refusal:
        LabeledTexts("a.jsonl").preview(MODEL)
    assert "2 classes" in LabeledTexts("a.jsonl", **advised(refusal.value)).preview(MODEL)


def test_validation_may_have_a_class_of_its_own_but_not_only_such() -> None:
    write("set/train.csv", [{"text": f"t{k}", "label": label} for k, label in enumerate(LABELS)])
    write("set/val.csv", [{"text": "t50", "label": "cat"}, {"text": "t51", "label": "fox"}])
    assert "3 classes" in LabeledTexts("set").preview(MODEL)
    write("set/val.csv", [{"text": "t50", "label": "0"}, {"text": "t51", "label": "1"}])
    with pytest.raises(ValueError, match=r"--data\.classes"):
        LabeledTexts("set").preview(MODEL)


def test_a_large_class_that_only_validation_has_needs_a_decision() -> None:
    rows = [{"text": f"t{k}", "label": label} for k, label in enumerate([*LABELS, *["cat", "dogs"] * 4])]
    for k, row in enumerate(rows):
        write(f"set/{'train' if k < 12 else 'val'}/{row['label']}/{k}.png", image(k))
    write("texts/train.csv", rows[:12])
    write("texts/val.csv", rows[12:])
    with pytest.raises(ValueError, match="'dogs', which training lacks"):
        LabeledTexts("texts").preview(MODEL)
    with pytest.raises(ValueError, match="'dogs', which training lacks") as refusal:
        images("set")
    assert sizes(images("set", **advised(refusal.value))) == [12, 8, 0]


def test_many_small_classes_that_only_validation_has_need_a_decision() -> None:
    for k in range(48):
        write(f"set/train/c{k % 12}/{k}.png", image(k))
        write(f"set/val/{'class' if k % 12 else 'c'}{k % 12}/{k}.png", image(48 + k))
    write("texts/train.csv", [{"text": f"t{k}", "label": f"c{k % 12}"} for k in range(48)])
    write("texts/val.csv", [{"text": f"v{k}", "label": f"{'class' if k % 12 else 'c'}{k % 12}"} for k in range(48)])
    with pytest.raises(ValueError, match="8 more, which training lacks"):
        LabeledTexts("texts").preview(MODEL)
    with pytest.raises(ValueError, match="8 more, which training lacks"):
        images("set")


def test_rare_classes_that_one_of_several_machines_holds_out_need_no_decision() -> None:
    labels = [*LABELS * 10, *(f"rare{k}" for k in range(100))]
    write("a.csv", [{"text": f"t{k}", "label": label} for k, label in enumerate(labels)])
    data = LabeledTexts("a.csv")
    data._is_alone = False
    with pytest.warns(UserWarning, match="only validation has .* more"):
        assert "102 classes" in data.preview(MODEL)


def test_named_and_numbered_classes_need_a_decision_however_many_they_are() -> None:
    labels = ["negative", "neutral", "positive", "0", "1"] * 3
    write("a.csv", [{"text": f"t{k}", "label": label} for k, label in enumerate(labels)])
    with pytest.raises(ValueError, match="other rows number") as refusal:
        LabeledTexts("a.csv").preview(MODEL)
    assert "5 classes" in LabeledTexts("a.csv", **advised(refusal.value)).preview(MODEL)


def test_advice_spells_out_any_number_of_classes() -> None:
    labels = ["?", *(f"kind{k}" for k in range(50))] * 3
    write("a.csv", [{"text": f"t{k}", "label": label} for k, label in enumerate(labels)])
    with pytest.raises(ValueError, match=r"--data\.classes") as refusal:
        LabeledTexts("a.csv").preview(MODEL)
    assert "51 classes" in LabeledTexts("a.csv", **advised(refusal.value, 1)).preview(MODEL)


def test_a_few_disputed_images_are_left_out_and_many_are_refused(capsys) -> None:
    rows = [{"file": f"{k}.png", "label": label} for k, label in enumerate(LABELS)]
    for k in range(12):
        write(f"set/{k}.png", image(k))
    write("set/a.csv", [*rows, {"file": "0.png", "label": "dog"}, rows[0]])
    assert images("set")["train"] == list(enumerate(LABELS))[1:]
    assert "1 file(s) with several classes" in capsys.readouterr().err
    write("set/a.csv", rows + [row | {"label": "outdoors"} for row in rows])
    with pytest.raises(ValueError, match="only one class"):
        images("set")


@pytest.mark.parametrize("read", [texts, images])
@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
def test_unused_columns_may_have_any_type(read, name: str) -> None:
    columns = {"text": [f"t{k}" for k in range(12)], "image": list(map(image, range(12))), "label": LABELS}
    columns["site"] = pyarrow.array([[("a", "b")]] * 12, pyarrow.map_(pyarrow.string(), pyarrow.string()))
    if hasattr(pyarrow, "uuid"):
        columns["uuid"] = pyarrow.array([uuid.UUID(int=k).bytes for k in range(12)], pyarrow.uuid())
    (parquet.write_table if name == "a.parquet" else feather.write_feather)(pyarrow.table(columns), name)
    assert read(name)["train"] == list(enumerate(LABELS))


@pytest.mark.parametrize(
    ("name", "cell", "text"),
    [
        ("notice", "The shop opens at {}.", "The shop opens at 0."),
        ("notice", "商店每天早上{}点开门营业", "商店每天早上0点开门营业"),
        ("passage", "At 9.", "At 9."),
        ("choices", ["9", "10"], "9\n10"),
    ],
)
def test_an_unused_input_needs_a_decision_and_the_advice_loses_nothing(name: str, cell, text: str) -> None:
    cells = [cell.format(k) if isinstance(cell, str) else cell for k in range(6)]
    rows = [{"id": k, "question": f"When {k}?", name: cells[k], "answer": "9"} for k in range(6)]
    write("a.jsonl", [*rows, rows[0] | {"question": "And?", "input": "Sunday"}])
    with pytest.raises(ValueError, match=name) as refusal:
        records("a.jsonl")
    joined, alone = (advised(refusal.value, k) for k in (0, 1))
    prompts = [record.messages[0]["content"] for record in records("a.jsonl", **joined)]
    assert (prompts[0], prompts[-1]) == (f"When 0?\n\n{text}", f"And?\n\nSunday\n\n{text}")
    assert records("a.jsonl", **alone)[-1].messages[0]["content"] == "And?\n\nSunday"
    inputs = PromptInputs("a.jsonl", columns=joined["columns"][:-1])
    inputs.setup("predict")
    assert [chat.messages[0]["content"] for chat in inputs._contents] == prompts


def test_an_unused_text_of_a_classifier_needs_a_decision() -> None:
    write("a.csv", [{"question": "Why?", "story": f"It was late {k}.", "label": LABELS[k]} for k in range(12)])
    with pytest.raises(ValueError, match="story") as refusal:
        records("a.csv", LabeledTexts)
    assert records("a.csv", LabeledTexts, **advised(refusal.value))[0].texts == ("Why?", "It was late 0.")


def test_ids_addresses_repetitions_and_remarks_need_no_decision() -> None:
    more = {"id": str(uuid.UUID(int=7)), "url": "https://example.org/help/opening", "at": "2024-01-01 12:00:00"}
    more["topic"] = "Opening hours and holidays"
    rows = [{"instruction": f"Q{k}?", "output": "A", "text": f"Answer this. Q{k}? A", **more} for k in range(40)]
    write("a.jsonl", [rows[0] | {"remark": "Ask the manager about this."}, *rows[1:]])
    assert len(records("a.jsonl")) == 40


@pytest.mark.parametrize(
    "more",
    [
        lambda k: {"context": ["web", "app"][k % 2], "paragraph": str(k), "document": f"manual_{k}.pdf"},
        lambda k: {"document": f"https://example.org/Übersicht?page={k}", "context": "Q&A"},
        lambda k: {"tokens": ["When", "is", "shop", str(k), "open", "?"]},
        lambda k: {"parse": f"(ROOT (WRB When) (VBZ is) (NP (NN shop) (CD {k})) (JJ open))"},
    ],
)
def test_names_in_the_place_of_a_passage_and_annotated_copies_need_no_decision(more) -> None:
    write("a.jsonl", [{"question": f"When is shop {k} open?", "answer": "A", **more(k)} for k in range(40)])
    assert len(records("a.jsonl")) == 40


@pytest.mark.parametrize(
    "more",
    [
        lambda k: {"passage": f"At {k % 3} or so."},
        lambda k: {"choices": [str(k), str(k + 1)]},
        lambda k: {"options": f"red|blue{k}"},
        lambda k: {"evidence": f"When it is late, the shop at {k} stays open."},
        lambda k: {"label_text": f"Take {k} of these with water before each meal."},
    ],
)
def test_short_passages_and_choices_need_a_decision(more) -> None:
    write("a.jsonl", [{"question": f"When is the shop at {k} open?", "answer": "A", **more(k)} for k in range(40)])
    with pytest.raises(ValueError, match=r"40 row.s. have an unused text"):
        records("a.jsonl")


def test_parse_trees_of_both_texts_and_a_described_label_need_no_decision() -> None:
    def row(k: int, label: str) -> dict:
        parses = {f"sentence{n}_parse": f"(ROOT (NP (NN shop) (CD {k + n})) (VBZ opens))" for n in (1, 2)}
        texts = {f"sentence{n}": f"Shop {k + n} opens." for n in (1, 2)}
        return texts | parses | {"label": label, "label_description": f"{label} is what the reader has chosen. " * 2}

    write("a.jsonl", [row(k, label) for k, label in enumerate(LABELS)])
    assert len(LabeledTexts("a.jsonl", val_fraction=0.0)._read(MODEL)[0]) == len(LABELS)


def test_advice_never_drops_the_second_text_of_a_pair() -> None:
    rows = [{"sentence1": f"a{k}", "sentence2": f"b{k}", "label": label} for k, label in enumerate(LABELS)]
    write("a.jsonl", [row | {"note": f"It was late on day {k}."} for k, row in enumerate(rows)])
    with pytest.raises(ValueError, match="leave it out") as refusal:
        LabeledTexts("a.jsonl", val_fraction=0.0)._read(MODEL)
    assert "pairs with it" not in str(refusal.value)


def test_numbers_that_are_longer_than_a_text_are_not_followed_as_inputs() -> None:
    numbers = {f"e{k}": "0.123456789" for k in range(50)}
    write("a.csv", [{"text": f"t{k}", "label": label, **numbers} for k, label in enumerate(LABELS)])
    data = LabeledTexts("a.csv", val_fraction=0.0)
    assert len(data._read(MODEL)[0]) == 12
    assert not data.columns._unused  # each would cost time in all later rows


def test_a_long_notice_needs_no_decision_but_stories_with_several_questions_do() -> None:
    notice = "Creative Commons Attribution-ShareAlike 4.0 International Public License"
    rows = [{"question": f"Q{k}?", "answer": "A"} for k in range(60)]
    write("a.jsonl", [row | {"license": notice} for row in rows])
    assert len(records("a.jsonl")) == 60
    write("b.jsonl", [row | {"story": f"It was late on day {k // 4}. " * 4} for k, row in enumerate(rows)])
    with pytest.raises(ValueError, match="story"):
        records("b.jsonl")


@pytest.mark.parametrize("is_sorted", [False, True])
@pytest.mark.parametrize("count", [2, 9])
def test_few_distinct_texts_need_a_decision_in_any_order(count: int, is_sorted: bool) -> None:
    stories = [f"It was late on day {k}. " * 4 for k in range(count)]
    cells = sorted(stories * 20) if is_sorted else stories[::-1] * 20
    write("a.jsonl", [{"question": f"Q{k}?", "story": cell, "answer": "A"} for k, cell in enumerate(cells)])
    with pytest.raises(ValueError, match=rf": {len(cells)} row.s. have an unused text in 'story'"):
        records("a.jsonl")


@pytest.mark.parametrize("tools", [[], [{"function": {"name": "count"}}]])
def test_tools_among_the_options_of_the_template_are_those_of_the_row(tools: list) -> None:
    options = {"enable_thinking": False, "tools": tools}
    write("a.jsonl", [{"prompt": "Q?", "completion": "A", "chat_template_kwargs": options}])
    (chat,) = records("a.jsonl")
    assert (chat.tools, chat.options) == (tools or None, {"enable_thinking": False})


def test_a_misspelled_part_of_a_prompt_is_refused() -> None:
    write("a.jsonl", [{"question": "When?", "passage": "At 9.", "answer": "9"}])
    with pytest.raises(ValueError, match=r"--data\.columns names"):
        records("a.jsonl", columns=["question", "pasage", "answer"])


@pytest.mark.parametrize(
    ("encoding", "text"),
    [("cp1252", "5 € café"), ("gb18030", "联通 你好"), ("utf-16-le", "a b"), ("iso2022_jp", "日本 語")],
)
def test_an_encoding_is_only_for_the_files_that_are_not_utf8(encoding: str, text: str) -> None:
    for start in ("", "plain\n" * 20_000):
        for own in (encoding, "utf-8"):
            write("a.txt", (start + text).encode(own))
            assert read_text("a.txt", encoding) == start + text


@pytest.mark.parametrize("save", ["to_json", "to_parquet"])
def test_calls_have_only_their_own_arguments_in_any_format(save: str) -> None:
    datasets = pytest.importorskip("datasets")

    def row(name: str, arguments: dict) -> dict:
        parameters = {"properties": {key: {"type": "integer"} for key in arguments}, "required": list(arguments)}
        call = {"type": "function", "function": {"name": name, "arguments": arguments}}
        messages = [{"role": "user", "content": name}, {"role": "assistant", "content": "", "tool_calls": [call]}]
        return {"messages": messages, "tools": [{"function": {"name": name, "parameters": parameters}}]}

    rows = [row("count", {"box": 2}), row("dim", {"level": 3, "until": None})]
    name = "a.jsonl" if save == "to_json" else "a.parquet"
    getattr(datasets.Dataset.from_list(rows), save)(name)
    found = [record for _, record in TextData(name)._records(Path(name))]
    assert [{"messages": chat.messages, "tools": chat.tools} for chat in found] == rows


@pytest.mark.parametrize(
    "cells",
    [["Science and Technology", "History and Geography"], ["Creative Commons Attribution 4.0. " * 3] * 9 + [None]],
)
def test_categories_and_a_license_with_gaps_need_no_decision(cells: list[str | None]) -> None:
    write("a.jsonl", [{"question": f"Q{k}?", "about": cell, "answer": "A"} for k, cell in enumerate(cells * 20)])
    assert records("a.jsonl")
