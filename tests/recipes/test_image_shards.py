"""Images in parquet files, tar shards, the hub's data sets and ``metadata.jsonl`` equal those in a folder."""

from __future__ import annotations

import csv
import gzip
import json
import os
import re
import subprocess
import sys
import tracemalloc
from pathlib import Path
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback

from lightning_dopt.cli import main
from recipes.last_checkpoint import LastCheckpoint
from recipes.vision import shard_rows
from recipes.vision.images import Picture
from recipes.vision.pictures import PictureFolder
from tests.support import hub
from tests.support.image_folders import encoded_images, tiny, write_shard, write_tar
from tests.support.trainer_tools import flat, on_ranks, trainer

datasets = pytest.importorskip("datasets")
pytestmark = pytest.mark.filterwarnings("ignore")
IMAGES = encoded_images(40)
(_, RED), (_, BLUE), (_, THIRD) = IMAGES[0], IMAGES[-1], IMAGES[1]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def write_shards(ending: str = "tar") -> None:
    for number, (first, last) in enumerate([(0, 5), (5, 22), (22, 36)]):
        write_shard(Path(f"set/train-{number:03}.{ending}"), IMAGES[2:-2][first:last])
    write_shard(Path(f"set/validation-000.{ending}"), IMAGES[:2] + IMAGES[-2:])


def read(path: str = "set", **options) -> PictureFolder:
    data = PictureFolder(path, **{"val_fraction": 0.0} | options)
    data.setup("fit")
    return data


def labels(path: str = "set", **options) -> list[str]:
    return [image.label for image in read(path, **options).splits["train"]]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["tar", "tar.gz", "parquet"])
def test_shards_give_the_batches_of_a_folder(ending: str) -> None:
    write_shards(ending)
    for number, (label, content) in enumerate(IMAGES):
        file = Path("photos", "train" if 2 <= number < 38 else "val", label, f"{number:02}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    seen = []
    for path in ("photos", "set"):
        data = read(path, classes=["cat", "dog"])
        config = tiny().input_for(data)
        sets = [data._dataset(data.splits[split], "val", data.classes, config, 16) for split in ("train", "val")]
        seen.append([(image.tolist(), label) for own in sets for image, label in own])
    assert len(seen[0]) == 40
    assert seen[0] == seen[1]
    copied = sum(file.stat().st_size for file in Path("cache").rglob("copy.*") if file.is_file())
    if ending != "parquet":
        assert copied == sum(len(gzip.decompress(file.read_bytes())) for file in Path("set").glob("*.gz"))


@pytest.mark.parametrize(
    ("path", "count"), [("set/train-001.tar", 17), ("set/train-*.tar", 36), ("set/train-{000..001}.tar", 22)]
)
def test_a_path_names_some_shards(path: str, count: int) -> None:
    write_shards()
    assert len(labels(path)) == count


@pytest.mark.parametrize(
    ("members", "options", "expected"),
    [
        ({"a.jpg": RED, "a.cls": b"10", "b.PNG": BLUE, "b.cls": b"9\n"}, {}, ["10", "9"]),
        ({"train/cat/a.png": RED, "train/dog/b.png": BLUE, "val/cat/c.png": THIRD}, {}, ["cat", "dog"]),
        ({"x/a.png": RED, "x/a.cls": b"0", "x/b.png": BLUE, "x/b.cls": b"1", "x/c.png": THIRD}, {}, ["0", "1"]),
        (
            {"a.png": RED, "a.txt": b"cat\n", "b.png": BLUE, "b.txt": b"dog"},
            {"columns": ["png", "txt"]},
            ["cat", "dog"],
        ),
        ({"a.png": RED, "a.json": b'{"class": [1.0]}', "b.png": BLUE, "b.json": b'{"class": true}'}, {}, ["1", "true"]),
    ],
)
def test_the_labels_of_tar_shards(members: dict, options: dict, expected: list[str]) -> None:
    write_tar(Path("set/a.tar"), members)
    data = read(**options)
    assert [image.label for image in data.splits["train"]] == expected
    assert data.classes == sorted(expected, key=lambda label: (len(label), label))


@pytest.mark.parametrize(
    ("members", "said"),
    [
        (
            {"a.png": RED, "a.txt": b"a cat"},
            "found no classes in the columns 'png', 'txt'; name them with --data.columns",
        ),
        ({"a.cls": b"1"}, "found no images"),
        ({"a.png": RED, "a.json": b'{"labels": [1, 2]}'}, "row 1: 'labels' has several labels"),
        ({"a.png": RED, "a.json": b'{"label": {"box": 1}}'}, "for masks or boxes"),
        ({"a.png": RED, "a.json": b"{"}, "cannot be read as tar"),
    ],
)
def test_shards_of_other_tasks_are_refused(members: dict, said: str) -> None:
    write_tar(Path("set/a.tar"), members)
    with pytest.raises(ValueError, match=f"^set/a.tar.*{re.escape(said)}"):
        read()


@pytest.mark.parametrize(("ending", "length"), [("tar", 3072), ("tar", 1700), ("tar", 0), ("parquet", 1000)])
def test_a_shard_that_is_cut_off_is_refused(ending: str, length: int) -> None:
    write_shards(ending)
    os.truncate(f"set/train-001.{ending}", length)
    with pytest.raises(ValueError, match=rf"train-001\.{ending}: cannot be read"):
        read()


def test_damaged_unlabeled_and_copied_images_are_named(capsys) -> None:
    write_shard(Path("set/train.parquet"), [("cat", RED), ("cat", b"junk"), ("", THIRD), ("dog", BLUE)])
    write_shard(Path("set/val.parquet"), [("dog", BLUE)])
    assert labels() == ["cat", "dog"]
    said = capsys.readouterr().err
    assert "cannot be read: set/train.parquet, row 2" in said
    assert "without a class: set/train.parquet, row 3" in said
    assert "1 of 1 images for validation are also trained on" in said


def test_an_index_is_kept_until_its_shard_changes() -> None:
    write_shards()
    data = read()
    with mock.patch.object(shard_rows, "rows", side_effect=AssertionError):
        assert read()._fingerprints == data._fingerprints
    write_shard(Path("set/train-000.tar"), [("dog", IMAGES[30][1])])
    with pytest.raises(ValueError, match="has changed"):
        data.splits["train"][0].read()
    assert labels()[:2] == ["dog", "cat"]


@pytest.mark.parametrize("table", ["metadata.jsonl", "metadata.parquet"])
def test_a_folder_with_metadata(table: str) -> None:
    for split, images in (("train", IMAGES[18:22]), ("validation", IMAGES[:1])):
        Path("set/data", split, "files").mkdir(parents=True)
        for number, (_, content) in enumerate(images):
            Path("set/data", split, f"files/{number}.png").write_bytes(content)
        rows = [{"file_name": f"files/{k}.png", "label": label, "box": [1, 2]} for k, (label, _) in enumerate(images)]
        written = datasets.Dataset.from_list(rows)
        (written.to_json if table.endswith("jsonl") else written.to_parquet)(f"set/data/{split}/{table}")
    data = read()
    assert [[image.label for image in data.splits[split]] for split in ("train", "val")] == [
        ["cat", "cat", "dog", "dog"],
        ["cat"],
    ]


class Stop(Callback):
    """Ends the process's fit as a kill would, one step after a save."""

    def on_train_batch_start(self, trainer, *_) -> None:
        if trainer.global_step == 7:
            raise ZeroDivisionError


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["ddp", "gossip"])
def test_ranks_divide_shards_and_resume_at_their_place(strategy: str) -> None:
    write_shards()

    def job(rank: int) -> list:
        def fit(folder: str, *callbacks: Callback) -> tuple[list[str], torch.Tensor]:
            names, original = [], Picture.read
            module = tiny("vit_tiny_patch16_224")
            made = trainer(
                strategy, max_epochs=2, limit_val_batches=0, callbacks=[LastCheckpoint(folder, 6), *callbacks]
            )
            with mock.patch.object(Picture, "read", lambda image, *a: names.append(image.name) or original(image, *a)):
                try:
                    made.fit(module, PictureFolder("set", batch_size=4), ckpt_path="last")
                except ZeroDivisionError:
                    assert callbacks
            return names, flat(module)

        return [fit("whole"), fit("parts", Stop()), fit("parts")]

    answers = on_ranks(job, timeout=200)
    for (whole, weights), _, (resumed, resumed_weights) in answers:
        assert resumed == whole[6 * 4 :]
        assert torch.equal(resumed_weights, weights)
    for epoch in (slice(0, 16), slice(16, 32)):
        assert len({name for (whole, _), *_ in answers for name in whole[epoch]}) == 32


@pytest.mark.slow
def test_a_run_is_tested_and_predicts_on_shards() -> None:
    write_shards("parquet")
    write_shard(Path("new.tar"), [("dog", BLUE), ("cat", b"junk"), ("cat", RED)])
    model = "--model.name test_vit --model.pretrained false --model.image_size 32 --model.lr 1e-3"
    main(f"fit -c vision/finetune {model} --data.path set --data.batch_size 8 --trainer.accelerator cpu".split())
    main(["test", "runs/vision_finetune", "new.tar", "--output", "scores.json"])
    assert json.loads(Path("scores.json").read_text())["acc"] == 1
    main(["predict", "runs/vision_finetune", "new.tar"])
    rows = csv.DictReader(Path("predictions.csv").read_text(encoding="utf-8-sig").splitlines())
    assert [(row["row"], row["key"], row["prediction"]) for row in rows] == [
        ("1", "'0000", "dog"),
        ("2", "'0001", ""),
        ("3", "'0002", "cat"),
    ]


# A new interpreter, since the libraries read the hub's address when they are imported.
FROM_HUB = """
from lightning_dopt.recipes.vision.pictures import PictureFolder

data = PictureFolder("zoo/pets")
data.setup("test")
print(*(f"{len(own)}:{own[-1].label}:{own[-1].read().size}" for own in data.splits.values()))
"""


@pytest.mark.slow
def test_a_data_set_of_the_hub(tmp_path: Path) -> None:
    parts = {"train": IMAGES[2:-1], "validation": IMAGES[:2], "test": IMAGES[-1:]}
    files = {"README.md": hub.card({"default": {split: f"{split}.parquet" for split in parts}})}
    for split, images in parts.items():
        write_shard(Path(f"{split}.parquet"), images)
        files[f"{split}.parquet"] = Path(f"{split}.parquet").read_bytes()
    with hub.serving("zoo/pets", files, tmp_path) as env:
        done = subprocess.run([sys.executable, "-c", FROM_HUB], env=os.environ | env, capture_output=True, text=True)
    assert done.stdout.strip() == "37:dog:(12, 12) 2:cat:(12, 12) 1:dog:(12, 12)", done.stderr
    assert not list(Path("cache").rglob("copy.*"))


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["tar", "parquet"])
def test_memory_does_not_hold_the_images(ending: str) -> None:
    import pyarrow

    peaks = []
    original = shard_rows.rows

    def rows(*arguments):
        for row in original(*arguments):
            peaks[-1] = max(peaks[-1], pyarrow.total_allocated_bytes() + tracemalloc.get_traced_memory()[0])
            yield row

    for count in (20, 200, 2000):  # the first one imports the readers
        images = [(label, content + os.urandom(20_000)) for label, content in IMAGES[10:30] * (count // 20)]
        write_shard(Path(f"{count}.{ending}"), images)
        peaks.append(0)
        tracemalloc.start()
        try:
            with mock.patch.object(shard_rows, "rows", rows):
                assert (
                    sum(image.read().size == (12, 12) for image in read(f"{count}.{ending}").splits["train"]) == count
                )
            peaks[-1] = max(peaks[-1], tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[2] - peaks[1] < 1800 * 20_000 / 5
