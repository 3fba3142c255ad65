"""A drawn data set has the same images, classes and splits as a folder, as its archive, as shards and on the hub."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from recipes.vision.images import hash_of
from recipes.vision.pictures import PictureFolder
from tests.support import hub
from tests.support.image_folders import encoded_images, write_tar
from tests.support.properties import examples

pyarrow = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
IMAGES = [content for _, content in encoded_images(60, side=4)]
SPELLINGS = {"train": ["train", "Training"], "val": ["val", "validation"], "test": ["test", "testing"]}
LAYOUTS = ["{split}/{label}", "seg_{split}/{label}", "{label}/{split}", "table"]


@st.composite
def data_sets(draw) -> tuple[list[dict], dict[str, bytes]]:
    """Return rows in any order, and the files of their folder."""
    classes = draw(st.sampled_from([["cat", "dog"], ["2", "10", "1"], ["St. Bernard", "caf\xe9", "n01"]]))
    uses = ["train", *draw(st.sampled_from([[], ["val"], ["test"], ["val", "test"]]))]
    layout = draw(st.sampled_from(LAYOUTS if len(uses) > 1 else ["{label}", LAYOUTS[0], "table"]))
    name = draw(st.sampled_from(["{k}.png", "{label}.{k}.PNG", "{year}/{k}.png"]))
    rows = []
    for use in uses:
        split = draw(st.sampled_from(SPELLINGS[use]))
        for label in classes:
            for _ in range(draw(st.integers(3, 6))):
                k = len(rows)
                pattern = f"{'images' if layout == 'table' else layout}/{name}"
                path = pattern.format(split=split, label=label, k=k, year=2023 + k % 2)
                rows.append({"use": use, "split": split, "label": label, "path": path, "image": IMAGES[k]})
    rows = draw(st.permutations(rows))
    files = {row["path"]: row["image"] for row in rows}
    files |= draw(st.sampled_from([{}, {"LICENSE": b"\xff", "notes.json": b"{", ".thumbnails/1.png": IMAGES[-1]}]))
    if layout == "table":
        files["labels.csv"] = "\n".join(["file,label,split", *map("{path},{label},{split}".format_map, rows)]).encode()
    return rows, files


def write_shards(folder: Path, rows: list[dict], ending: str) -> None:
    """In the tar files all labels come after all images."""
    (folder / "data").mkdir(parents=True)
    for split in sorted({row["split"] for row in rows}):
        for number in range(2):
            own = [row for row in rows if row["split"] == split][number::2]
            file = folder / f"data/{split}-{number:05}-of-00002.{ending}"
            if ending == "parquet":
                parquet.write_table(pyarrow.Table.from_pylist(own).select(["image", "label"]), file)
                continue
            labels = {f"a.{k}.json": json.dumps({"label": row["label"]}).encode() for k, row in enumerate(own)}
            write_tar(file, {f"a.{k}.png": row["image"] for k, row in enumerate(own)} | labels)


def seen(path: Path, cache: Path) -> list:
    data = PictureFolder(str(path), val_fraction=0.3, cache=str(cache))
    data.setup("fit")
    assert all(image.read().size == (4, 4) for own in data.splits.values() for image in own)
    found = [
        [use, image.label, image.span.hash if image.span else hash_of(Path(image.file).read_bytes())]
        for use, own in data.splits.items()
        for image in own
    ]
    return [data.classes, sorted(found)]


@examples(40)
@given(data_sets(), st.sampled_from(["", "./", "photos/", "home/.me/photos/"]), st.sampled_from(["tar", "tar.gz"]))
def test_each_local_form_gives_the_same(data_set, around: str, ending: str) -> None:
    rows, files = data_set
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        for path, content in files.items():
            (root / "photos" / path).parent.mkdir(parents=True, exist_ok=True)
            (root / "photos" / path).write_bytes(content)
        write_tar(root / f"photos.{ending}", {around + path: content for path, content in files.items()})
        write_shards(root / "tars", rows, ending)
        write_shards(root / "tables", rows, "parquet")
        expected = seen(root / "photos", root / "cache")
        for form in (f"photos.{ending}", "tars", "tables", "tables/data/*.parquet"):
            assert seen(root / form, root / "cache") == expected, form
    _, found = expected
    if all(row["use"] != "val" for row in rows):
        trained = {hash_of(row["image"]): row["label"] for row in rows if row["use"] == "train"}
        low = {key for key in trained if key * (hash_of(b"0") | 1) % 2**64 < 0.3 * 2**64}
        kept_classes = {trained[key] for key in trained.keys() - low}
        held_out = {key for use, _, key in found if use == "val"}
        if by_threshold := {key for key in low if trained[key] in kept_classes}:
            assert held_out == by_threshold
        else:
            assert len(held_out) == round(0.3 * len(trained))
        found = sorted([use.replace("val", "train"), *rest] for use, *rest in found)
    assert found == sorted([row["use"], row["label"], hash_of(row["image"])] for row in rows)


# A new interpreter, since the libraries read the hub's address when they are imported.
FROM_HUB = """
import json, sys, huggingface_hub
from lightning_dopt.recipes.vision.pictures import PictureFolder

for huggingface_hub.constants.HF_HUB_OFFLINE in (False, True):
    for config in sys.argv[1:]:
        data = PictureFolder("zoo/pets", config=config, val_fraction=0.3, cache="indexes")
        data.setup("fit")
        found = [[use, each.label, each.span.hash] for use, own in data.splits.items() for each in own if each.read()]
        print(json.dumps([data.classes, sorted(found)]))
"""


def test_the_hub_gives_the_same_from_one_copy_of_the_chosen_splits(tmp_path: Path) -> None:
    root = tmp_path / "repository"
    expected = {}

    @examples(12)
    @given(data_sets())
    def add_configuration(data_set) -> None:
        config = f"set{len(expected)}"
        write_shards(root / config, data_set[0], ("tar", "tar.gz", "parquet")[len(expected) % 3])
        classes, found = seen(root / config, tmp_path / "cache")
        expected[config] = [classes, [each for each in found if each[0] != "test"]]

    add_configuration()
    files = {file.relative_to(root).as_posix(): file.read_bytes() for file in root.glob("*/data/*")}
    sent = []
    with hub.serving("zoo/pets", files, tmp_path / "hub", sent) as env:
        command = [sys.executable, "-c", FROM_HUB, *expected]
        done = subprocess.run(command, env=os.environ | env, cwd=tmp_path, capture_output=True, text=True)
    assert list(map(json.loads, done.stdout.splitlines())) == 2 * list(expected.values()), done.stderr
    needed = {content for name, content in files.items() if "test" not in name}
    assert sorted(files[name] for name in sent) == sorted(needed) != sorted({*files.values()})
    kept = {file.resolve() for folder in ("hub", "indexes") for file in (tmp_path / folder).rglob("*.*")}
    shards = [
        file for file in kept if file.parent.name == "blobs" or file.suffix in (".tar", ".gz", ".parquet", ".arrow")
    ]
    assert len(shards) == len(needed)
