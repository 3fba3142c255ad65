"""A drawn data set in a drawn layout, with distracting files and columns, is read as it is, or refused."""

from __future__ import annotations

import shutil
import tempfile

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lightning_dopt.errors import RefusalError
from tests.support.layouts import image, images, texts, write
from tests.support.properties import examples

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
SPELLINGS = {"train": ["train", "Training"], "val": ["val", "dev", "id_val"], "test": ["test", "ood_test", "TestSet"]}
DISTRACTIONS = {
    "id": lambda k: 40 - k,
    "dataset": lambda k: ("vienna", "graz")[k % 2],
    "about": lambda k: ("web development", "a test", "food")[k % 3],
    "width": lambda k: 2,
    "passed_test": lambda k: k % 2,
    "stage": lambda k: ("early development", "adult")[k % 2],
}


@st.composite
def data_sets(draw) -> list[tuple[int, str, str]]:
    """Draw the number, the class and the split of each example."""
    classes = draw(st.lists(st.sampled_from(["cat", "dog", "hot dog", "0", "7"]), min_size=2, max_size=3, unique=True))
    splits = ["train", "train", *draw(st.sampled_from([["test"], ["val", "test"], ["val"], []]))]
    pairs = draw(st.permutations([(label, split) for label in classes for split in splits]))
    return [(40 - k, *pair) for k, pair in zip(draw(st.permutations(range(len(pairs)))), pairs, strict=True)]


def write_rows(draw, root: str, truth: list, inputs, ending: str, ways: list[str], repeats: bool = True) -> None:
    """Write the rows with their splits in a column, a flag, files or partitions."""
    names = {split: draw(st.sampled_from(own)) for split, own in SPELLINGS.items()}
    has_val = any(split == "val" for *_, split in truth)
    way = draw(st.sampled_from([way for way in ways if not (has_val and "is_train" in way)]))
    column = draw(st.sampled_from(["split", "set", "Usage", "part"]))
    label = draw(st.sampled_from(["label", "class", "target"]))
    others = draw(st.lists(st.sampled_from(sorted(DISTRACTIONS)), unique=True, max_size=3))
    yes, no = draw(st.sampled_from([(1, 0), (True, False), ("Y", "N"), ("x", "")]))
    has_category = draw(st.booleans())
    files = {}
    for k, (number, name, split) in enumerate(truth):
        row = {other: DISTRACTIONS[other](k) for other in others} | inputs(number) | {label: name}
        if has_category:  # it may have the counts of the labels, but never sorts the rows as they do
            row["category"] = "xy"[sum(earlier[1:] == (name, split) for earlier in truth[:k])]
        flag = int(split == "train")
        flags = {f"is_{own}": yes if own == split else no for own in SPELLINGS}
        cells = {"column": {column: names[split]}, "is_train": {"is_train": flags["is_train"]}, "flags": flags}
        row |= cells.get(way, {})
        places = {"files": names[split], "split=": f"{column}={names[split]}/a", "is_train=": f"is_train={flag}/a"}
        files.setdefault(f"{root}/{places.get(way, 'a')}.{ending}", []).append(row)
    held = [(number, name) for number, name, split in truth if split != "train"]
    if way == "files" and held and repeats and draw(st.booleans()):  # a held-out example is repeated
        number, name = draw(st.sampled_from(held))
        trained = files[f"{root}/{names['train']}.{ending}"]
        trained.append(trained[0] | inputs(number) | {label: name})
    for file, rows in files.items():
        write(file, rows)


def require_truth(read, truth: list, doubt: str = "may have the labels") -> None:
    try:
        found = read()
    except RefusalError as error:
        assert doubt in str(error)  # noqa: PT017  no other doubt is drawn
        return
    assert found == {use: sorted(each[:2] for each in truth if each[2] == use) for use in SPELLINGS}


@examples(60)
@given(data_sets(), st.data())
def test_texts(truth: list, data) -> None:
    ending = data.draw(st.sampled_from(["csv", "jsonl", "parquet"]))
    ways = ["column", "is_train", "flags", "files", "split=", "is_train="]
    with tempfile.TemporaryDirectory() as root:
        write_rows(data.draw, root, truth, lambda number: {"text": f"t{number}"}, ending, ways)
        write(f"{root}/{data.draw(st.sampled_from(['_temporary', '.trash', 'tmp']))}/a.csv", ["text,label", "t99,cat"])
        write(f"{root}/README.md", "1 text")
        require_truth(lambda: texts(root), truth)


@examples(120)
@given(data_sets(), st.data())
def test_images(truth: list, data) -> None:
    draw = data.draw
    layout = draw(st.sampled_from(["folders", "lists", "table", "shards"]))
    holder = draw(st.sampled_from(["", "images/", "fold{}/"]))
    with tempfile.TemporaryDirectory() as parent:
        root = path = f"{parent}/set"
        names = {}
        for number, label, split in truth if layout != "shards" else ():
            folders = {"folders": f"{split}/{label}/", "lists": f"{label}/", "table": ""}[layout]
            names[number] = f"{folders}{number}"
            write(f"{root}/{holder.format(number % 2)}{names[number]}.png", image(number))
        if layout == "lists":
            place = draw(st.sampled_from(["", "meta/", "../", "../splits/"]))
            ending = draw(st.sampled_from([".txt", ".txt", "list01.txt", ".csv", ".yaml", ""]))
            line = draw(st.sampled_from(["{}", "{}.png", "{}.png 3", "./{}.png\t1"]))
            for use in sorted({split for *_, split in truth}):  # the order of a set would change the draws
                file = f"{root}/{place}{draw(st.sampled_from(SPELLINGS[use]))}{ending}"
                write(file, [line.format(names[number]) for number, _, split in truth if split == use])
        elif layout == "table":
            key = draw(st.sampled_from(["file", "photo", "image_id"]))
            ways = ["column", "is_train", "flags", "files"]
            write_rows(
                draw,
                root,
                truth,
                lambda number: {key: f"{number}.png"},
                draw(st.sampled_from(["csv", "jsonl"])),
                ways,
                False,
            )
        elif layout == "shards":
            ways = ["column", "is_train", "flags", "files", "split=", "is_train="]
            write_rows(draw, root, truth, lambda number: {"image": image(number)}, "parquet", ways)
        write(f"{root}/$RECYCLE.BIN/99.png", image(99))
        write(f"{root}/labels.txt", ["cat", "dog"])
        write(f"{parent}/test_scores.csv", ["step,loss", "1,0.5"])
        if layout != "shards" and draw(st.booleans()) and not (layout == "lists" and ".." in place):
            path = shutil.make_archive(f"{parent}/all", "tar", parent, "set")
        doubt = "may have splits" if layout == "lists" else "may have the labels"
        labels = sorted({label for _, label, _ in truth})
        classes = labels if len(labels) == 3 and labels[1] == "7" else None  # a name among numbers is in doubt
        require_truth(lambda: images(path, cache=f"{parent}/.cache", classes=classes), truth, doubt)
