"""What published data sets say about their classes, splits and shards holds, and their copies are made once."""

from __future__ import annotations

import json
import os
import re
import shutil
import tarfile
from pathlib import Path
from unittest import mock

import pytest

from recipes._common.data_sets import cache
from recipes._common.data_sets.names import missing_shards
from recipes.vision import shard_rows
from recipes.vision.images import PackedImages, hash_of
from recipes.vision.inputs import ImageInputs
from recipes.vision.pictures import PictureFolder
from tests.support import hub
from tests.support.image_folders import encoded_images, write_shard, write_tar

datasets = pytest.importorskip("datasets")
pyarrow = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")
pytestmark = pytest.mark.filterwarnings("ignore")
SORTED = encoded_images(24, side=4)
IMAGES = [image for pair in zip(SORTED[:12], SORTED[12:], strict=True) for image in pair]
NUMBERS = {hash_of(content): number for number, (_, content) in enumerate(IMAGES)}


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("set").mkdir()


def write(names: str) -> None:
    """Give each shard the next two images."""
    for number, name in enumerate(names.split()):
        write_shard(Path("set", name), IMAGES[2 * number : 2 * number + 2])


def table(rows: list[tuple]):
    return pyarrow.Table.from_pylist([{"image": content, "label": label} for label, content in rows])


def read(path: str = "set", **options) -> PictureFolder:
    data = PictureFolder(path, **{"val_fraction": 0.0, "cache": "cache"} | options)
    data.setup("fit")
    return data


def numbers(path: str = "set", **options) -> list[list[int]]:
    """Return the images for training and for validation."""
    splits = read(path, **options).splits
    return [[NUMBERS[image.span.hash] for image in splits[use] if image.read()] for use in ("train", "val")]


@pytest.mark.parametrize("pattern", ["data/{}-00000-of-00001.parquet", "{}-000.tar", "{}/data-00000-of-00001.tar"])
def test_another_split_is_left_out_until_the_advice_is_followed(pattern: str, capsys) -> None:
    write(" ".join(map(pattern.format, ["train", "validation", "motion_blur"])))
    assert numbers() == [[0, 1], [2, 3]]
    advised = re.search(r"--data.split (\S+)", capsys.readouterr().err)[1]
    assert numbers(split=advised) == [[0, 1, 4, 5], [2, 3]]
    assert numbers(val_split="motion_blur") == [[0, 1], [4, 5]]
    assert numbers(split="train+validation") == [[0, 1, 2, 3], []]
    with pytest.raises(ValueError, match=r"--data.split=fog.*motion_blur"):
        read(split="fog")


def test_shards_without_a_training_split_are_one_and_can_be_sliced() -> None:
    write("a.tar b.tar c.tar test.tar")
    assert numbers() == [[0, 1, 2, 3, 4, 5], []]
    assert numbers(split="train[1:4]", val_split="train[-1:]") == [[1, 2, 3], [5]]
    assert numbers(split="train[50%:]", val_split="test") == [[3, 4, 5], [6, 7]]
    for wrong in ("train[9:]", "train[x]"):
        with pytest.raises(ValueError, match=re.escape(wrong)):
            read(split=wrong)


def test_a_split_within_an_archive_or_a_folder_is_chosen() -> None:
    members = {f"{('train', 'test')[k > 1]}/{label}/{k}.png": image for k, (label, image) in enumerate(IMAGES[:5])}
    write_tar(Path("photos.tar"), members)
    shutil.unpack_archive("photos.tar", "photos")
    for path in ("photos", "photos.tar"):
        assert list(map(len, read(path, val_split="test").splits.values())) == [2, 3, 0]
        with pytest.raises(ValueError, match=r"--data\.val_split"):
            read(path, val_split="validation")


@pytest.mark.parametrize(
    "pattern", ["{label}.tar:{label}", "part{half}.tar:part{half}/{label}", "{half}.tar:a/{label}"]
)
def test_a_folder_in_several_archives(pattern: str) -> None:
    archives = {}
    for k, (label, content) in enumerate(IMAGES):
        file, folder = pattern.format(label=label, half=k // 12).split(":")
        archives.setdefault(file, {})[f"{folder}/{k}.png"] = content
    for file, members in archives.items():
        write_tar(Path("set", file), members)
    found = {NUMBERS[image.span.hash]: image.label for image in read().splits["train"]}
    assert found == {k: label for k, (label, _) in enumerate(IMAGES)}


def test_the_archive_of_a_class_may_be_named_train() -> None:
    for label, (_, content) in zip(["bus", "train"], IMAGES, strict=False):
        write_tar(Path(f"set/{label}.tar"), {f"{label}/1.png": content})
    assert [image.label for image in read().splits["train"]] == ["bus", "train"]


def test_archives_of_bare_images_are_refused_with_advice_that_works() -> None:
    for label, content in IMAGES[:2]:
        write_tar(Path(f"set/{label}.tar"), {"1.png": content})
        shutil.unpack_archive(f"set/{label}.tar", f"photos/{label}")
    with pytest.raises(ValueError, match="unpack the images into a folder for each class"):
        read()
    assert read("photos").classes == ["cat", "dog"]


def test_joined_configurations_and_a_lone_validation_split_get_advice_that_works() -> None:
    write("a/train/0.tar b/train/0.tar c/val-0.tar")
    with pytest.raises(ValueError, match=r"a/train, b/train may be different .* --data\.config"):
        read()
    assert numbers(config="b") == [[2, 3], []]
    with pytest.raises(ValueError, match=r"--data\.split val$"):
        read("set/c")
    assert numbers("set/c", split="val") == [[4, 5], []]


def test_each_image_of_an_archive_is_an_input_also_a_linked_one() -> None:
    for name, (_, content) in zip(["cat.0.png", "cat.1.png", "cat.1.jpg", "notes.txt"], IMAGES, strict=False):
        Path("set", name).write_bytes(content)
    os.link("set/cat.0.png", "set/cat.2.png")
    with tarfile.open("new.tar", "w") as archive:
        archive.add("set")
    inputs = ImageInputs("new.tar", cache="cache")
    inputs.setup("predict")
    assert [row["key"] for row in inputs.rows] == [f"set/cat.{k}" for k in (0, 1, 1, 2)]
    assert [NUMBERS[image.span.hash] for _, image in inputs._readable] == [0, 2, 1, 0]


def test_the_card_names_configurations_and_splits() -> None:
    write("full/a.tar full/b.tar small/a.tar small/b.tar")
    configs = {name: {"train": f"{name}/b*", "validation": f"{name}/a.tar"} for name in ("full", "small")}
    Path("set/README.md").write_bytes(hub.card(configs))
    with pytest.raises(ValueError, match=r"--data.config.*full, small"):
        read()
    assert numbers(config="small") == [[6, 7], [4, 5]]
    Path("set/README.md").write_bytes(hub.card({"small": configs["small"], "default": configs["full"]}))
    assert numbers() == numbers("set/full") == numbers("set/full/*.tar") == [[2, 3], [0, 1]]
    assert numbers("set/full/a.tar") == [[0, 1], []]


def test_the_info_of_timm_names_splits_and_shards() -> None:
    write("a-0.tar a-1.tar b-0.tar")
    splits = {"train": {"filenames": "a-{0..2}.tar"}, "validation": {"filenames": ["b-0.tar"]}}
    Path("set/_info.json").write_text(json.dumps({"splits": splits}))
    with pytest.raises(ValueError, match=r"missing: a-2\.tar"):
        read()
    assert numbers(allow_missing_shards=True) == numbers("set/*.tar") == [[0, 1, 2, 3], [4, 5]]


@pytest.mark.parametrize(
    ("listed", "classes"),
    [("zebra\r\nant\r\nmole", ["zebra", "ant", "mole"]), ("bat\nant\nbat\n", None), ("a\n\nb\n", None)],
)
def test_the_text_files_of_clip_benchmark_name_classes_and_shards(listed: str, classes: list | None, capsys) -> None:
    Path("set/train").mkdir()
    members = {}
    for k, (_, content) in enumerate(IMAGES[:3]):
        members |= {f"s{k}.png": content, f"s{k}.cls": str(2 - k).encode()}
    write_tar(Path("set/train/0.tar"), members)
    Path("set/train/nshards.txt").write_text("2\n")
    Path("set/classnames.txt").write_bytes(listed.encode())
    with pytest.raises(ValueError, match=r"missing: train/1\.tar"):
        read()
    data = read(allow_missing_shards=True)
    assert data.classes == [image.label for image in data.splits["train"]][::-1] == (classes or ["0", "1", "2"])
    assert ("classnames.txt" in capsys.readouterr().err) == (classes is None)


def test_messages_name_a_table_by_its_archive() -> None:
    images = {f"{k}.png": content for k, (_, content) in enumerate(IMAGES[:2])}
    write_tar(Path("good.tar"), images | {"labels.csv": b"file,label,size\n0.png,cat,1\n1.png,dog,2\n"})
    write_tar(Path("bad.tar"), images | {"labels.csv": b"file,label\n0.png,cat\n1.png\n"})
    assert (
        PictureFolder("good.tar", cache="cache")._find("fit").classes_from
        == f"{Path('good.tar/labels.csv')} (file, label)"
    )
    with pytest.raises(ValueError, match=r"^bad\.tar.labels\.csv, line 3"):
        read("bad.tar")


def test_a_zip_file_and_a_table_next_to_an_archive_get_advice_that_works() -> None:
    write_tar(Path("set/train.tar"), {f"train/{k}.png": content for k, (_, content) in enumerate(IMAGES[:2])})
    Path("set/train.csv").write_text("image,label\n0.png,cat\n1.png,dog\n")
    with pytest.raises(ValueError, match=r"--data\.labels"):
        read()
    assert numbers(labels="set/train.csv") == [[0, 1], []]
    with pytest.raises(ValueError, match="unpack"):
        read(shutil.make_archive("photos", "zip", "set"))
    shutil.unpack_archive("photos.zip", "photos")
    assert numbers("photos", labels="photos/train.csv") == [[0, 1], []]


@pytest.mark.parametrize(
    ("names", "missing"),
    [
        ("a-00-of-03-f3.parquet a-01-of-03-9c.parquet", "a-02-of-03"),
        ("a-1-of-2.tar a-2-of-2.tar", None),
        ("00.tar 01.tar 03.tar", "02.tar"),
        (" ".join(f"a-{k}-of-11.tar" for k in range(11)), None),
        (" ".join(f"{k}.tar" for k in range(12) if k != 9), "9.tar"),
        ("2021.tar 2023.tar", None),
    ],
)
def test_missing_shards_are_named(names: str, missing: str | None) -> None:
    assert missing_shards(Path("set"), names.split()) == [missing] * bool(missing)


@pytest.mark.parametrize("place", ["file", "card"])
def test_classes_keep_their_numbers_also_without_examples(place: str, capsys) -> None:
    rows = datasets.Dataset(table([(2, IMAGES[0][1]), (0, IMAGES[1][1]), (-1, IMAGES[2][1])]))
    if place == "file":
        rows = rows.cast_column("label", datasets.ClassLabel(names=["yes", "maybe", "no"]))
    else:
        feature = "{name: label, dtype: {class_label: {names: {'0': yes, '1': maybe, '2': no}}}}"
        Path("set/README.md").write_text(f"---\ndataset_info:\n  features: [{feature}]\n---\n")
    rows.to_parquet("set/train.parquet")
    data = read()
    assert data.classes == ["yes", "maybe", "no"]
    assert [image.label for image in data.splits["train"]] == ["no", "yes"]
    assert "'maybe', of which training has no example" in capsys.readouterr().err
    assert read(classes=["no", "yes"]).classes == read(ignore_labels=["maybe"]).classes[::-1] == ["no", "yes"]
    assert read("set/*.parquet").classes == data.classes
    if place == "card":
        assert read(classes=[2, 0], ignore_labels=[-1]).classes == ["2", "0"]


@pytest.mark.parametrize("is_packed", [True, False])
@pytest.mark.parametrize("column", ["label", "caption"])
def test_the_output_of_img2dataset(is_packed: bool, column: str) -> None:
    for shard in ("00000", "00001"):
        rows, members = [], {}
        for k, (label, content) in enumerate(IMAGES[4 * int(shard) :][:4]):
            rows.append({"key": f"{shard}{k:04}", column: label, "status": "success"})
            members |= {f"{shard}{k:04}.jpg": content, f"{shard}{k:04}.json": json.dumps(rows[-1]).encode()}
        rows.append({"key": f"{shard}0009", column: "cat", "status": "failed_to_download"})
        parquet.write_table(pyarrow.Table.from_pylist(rows), f"set/{shard}.parquet")
        write_tar(Path(f"set/{shard}.tar"), members)
        if not is_packed:
            shutil.unpack_archive(f"set/{shard}.tar", f"set/{shard}")
            os.remove(f"set/{shard}.tar")
    columns = None
    if column == "caption":
        with pytest.raises(ValueError, match=r"'caption'.*--data.columns"):
            read()
        columns = ["jpg" if is_packed else "key", column]
    assert sorted(image.label for image in read(columns=columns).splits["train"]) == ["cat"] * 4 + ["dog"] * 4


@pytest.mark.parametrize("compression", [None, "zstd"])
@pytest.mark.parametrize("ending", ["parquet", "arrow"])
def test_only_compressed_shards_are_copied_and_only_once(ending: str, compression: str | None, capsys) -> None:
    rows = table(IMAGES * 2)
    if ending == "parquet":
        parquet.write_table(rows, "set/a.parquet", compression=compression)
    else:
        options = pyarrow.ipc.IpcWriteOptions(compression=compression)
        with pyarrow.ipc.new_stream("set/a.arrow", rows.schema, options=options) as writer:
            writer.write_table(rows)
    assert numbers() == numbers(shutil.copytree("set", "scratch"), check=False) == [[*range(24)] * 2, []]
    ImageInputs("set", cache="cache").setup("predict")
    assert len(list(Path("cache").rglob("copy.*"))) == capsys.readouterr().err.count("takes about") == bool(compression)


def test_no_copy_is_begun_without_room() -> None:
    write("a.tar.gz")
    with (
        mock.patch("shutil.disk_usage", return_value=mock.Mock(free=9)),
        pytest.raises(ValueError, match=r"data\.cache"),
    ):
        read()
    assert not list(Path("cache").rglob("copy.*"))


def test_equal_tables_name_the_images_of_their_own_folders() -> None:
    for first in (0, 2):
        Path(f"set/{first}").mkdir()
        for label, content in IMAGES[first : first + 2]:
            Path(f"set/{first}/{label}.png").write_bytes(content)
        links = [(label, {"bytes": None, "path": f"{label}.png"}) for label in ("cat", "dog")]
        parquet.write_table(table(links), f"set/{first}/a.parquet")
        assert numbers(f"set/{first}/a.parquet") == [[first, first + 1], []]


@pytest.mark.slow
def test_workers_continue_an_interrupted_index(monkeypatch) -> None:
    write("0.tar 1.tar 2.tar")
    original = shard_rows.rows
    with (
        mock.patch.object(shard_rows, "rows", side_effect=[original(Path("set/0.tar"), None), KeyboardInterrupt]),
        pytest.raises(KeyboardInterrupt),
    ):
        read()

    def rows(file: Path, columns: None):
        Path(f"{file.stem}.pid").write_text(str(os.getpid()))
        return original(file, columns)

    monkeypatch.setattr(shard_rows, "rows", rows)
    monkeypatch.setattr(cache, "_SMALL", 0)
    monkeypatch.setattr(cache, "cores", lambda: 2)
    assert numbers() == [[*range(6)], []]
    readers = {file.stem: int(file.read_text()) for file in Path().glob("*.pid")}
    assert readers.keys() == {"1", "2"}
    assert len({os.getpid(), *readers.values()}) == 3


def test_a_start_makes_an_object_only_for_the_image_that_it_shows() -> None:
    write_shard(Path("set/a.tar"), IMAGES)
    with mock.patch.object(PackedImages, "_picture", side_effect=[mock.Mock(), AssertionError]):
        assert len(read(val_fraction=0.25, classes=["dog", "cat"], ignore_labels=["fox"]).splits["val"]) == 4


@pytest.mark.parametrize("path", ["set", "set/*.tar"])
@pytest.mark.parametrize("other", ["cat.", "\uff43\uff41\uff54"])
def test_a_damaged_card_and_a_second_spelling_are_refused(path: str, other: str) -> None:
    write_tar(Path("set/a.tar"), {"cat/1.png": IMAGES[0][1], f"{other}/1.png": IMAGES[1][1]})
    Path("set/_info.json").write_text('{"splits": {},}')
    with pytest.raises(ValueError, match=r"_info.json is not understood.*--data\.split train"):
        read(path)
    with pytest.raises(ValueError, match=r"a class is spelled.*--data\.classes"):
        read(path, split="train")
    assert read(path, split="train", classes=["cat", other]).classes == ["cat", other]
