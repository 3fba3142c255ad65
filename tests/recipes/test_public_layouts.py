"""The usual public sets of images are read as they are published, from their folder, that of the images, or their archive."""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path

import numpy as np
import pytest

from tests.support.layouts import advised, image, images, write

pytestmark = pytest.mark.filterwarnings("ignore")
CLASSES = ("abbey", "hot dog", "train")
ROWS = [(k, CLASSES[k % 3], ("train", "test", "train", "val")[k // 3]) for k in range(12)]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def truth(label=lambda k, name: name, **merged: str) -> dict:
    splits = {"train": [], "val": [], "test": []}
    for k, name, split in ROWS:
        if use := merged.get(split, split):
            splits[use].append((k, label(k, name)))
    return splits


def listed(pattern: str, *splits: str) -> list[str]:
    return [
        pattern.format(k=k, name=name, number=k % 3 + 1) for k, name, split in ROWS if not splits or split in splits
    ]


def save(pattern: str) -> None:
    for k, name in enumerate(listed(pattern)):
        write(f"set/{name}", image(k))


def food() -> dict:
    save("images/{name}/10{k}.jpg")
    for split, own in {"train": ("train", "val"), "test": ("test",)}.items():
        write(f"set/meta/{split}.txt", listed("{name}/10{k}", *own))
        write(f"set/meta/{split}.json", json.dumps({"abbey": listed("{name}/10{k}", *own)}))
    write("set/meta/classes.txt", list(CLASSES))
    write("set/meta/labels.txt", [name.title() for name in CLASSES])
    return truth(val="train")


def birds() -> dict:
    save("images/00{number}.Bird/Bird_{k}.jpg")
    write("set/images.txt", listed("{k} 00{number}.Bird/Bird_{k}.jpg"))
    write("set/image_class_labels.txt", listed("{k} {number}"))
    write("set/bounding_boxes.txt", listed("{k} 1.0 1.0 2.0 2.0"))
    write("set/parts/part_locs.txt", listed("{k} 1 0.0 0.0 0"))
    write("set/train_test_split.txt", [f"{k} {int(split != 'test')}" for k, _, split in ROWS])
    return truth(lambda k, name: f"00{k % 3 + 1}.Bird", val="train")


def textures() -> dict:
    save("images/{name}/{name}_{k}.jpg")
    for fold, order in {1: "train val test", 2: "test train val", 10: "val test train"}.items():
        for split, own in zip(("train", "val", "test"), order.split(), strict=True):
            write(f"set/labels/{split}{fold}.txt", listed("{name}/{name}_{k}.jpg", own))
    write(
        "set/labels/labels_joint_anno.txt",
        [line + " a" * (len(line) % 2) for line in listed("{name}/{name}_{k}.jpg b")],
    )
    write("set/imdb/imdb.mat", b"MATLAB")
    return truth()


def dogs() -> dict:
    savemat = pytest.importorskip("scipy.io").savemat
    save("images/n0{number}-dog/n0{number}_{k}.jpg")
    for name in listed("set/Annotation/n0{number}-dog/n0{number}_{k}"):
        write(name, "<annotation/>")
    for split, own in {"train": ("train", "val"), "test": ("test",), "file": ()}.items():
        files = np.array(listed("n0{number}-dog/n0{number}_{k}.jpg", *own), object)[:, None]
        savemat(f"set/{split}_list.mat", {"file_list": files, "labels": np.ones(files.shape)}, do_compression=True)
    return truth(lambda k, name: f"n0{k % 3 + 1}-dog", val="train")


def pets() -> dict:
    save("images/Breed_{k}.jpg")
    for k in range(12):
        write(f"set/annotations/trimaps/Breed_{k}.png", image(100 + k))
    write("set/images/Breed_99.jpg", image(99))
    write("set/annotations/list.txt", ["#Image CLASS-ID SPECIES BREED ID", *listed("Breed_{k} {number} 1 {number}")])
    write("set/annotations/trainval.txt", listed("Breed_{k} {number} 1 {number}", "train", "val"))
    write("set/annotations/test.txt", listed("Breed_{k} {number} 1 {number}", "test"))
    return truth(lambda k, name: str(k % 3 + 1), val="train")


def aircraft() -> dict:
    save("images/00{k}.jpg")
    for split in ("train", "val", "test", "trainval"):
        write(
            f"set/images_variant_{split}.txt",
            listed("00{k} {name}", *(["train", "val"] if len(split) > 5 else [split])),
        )
    return truth()


def tiny_imagenet() -> dict:
    for k, _, split in ROWS:
        folder = f"train/n0{k % 3 + 1}" if split == "train" else split
        write(f"set/{folder}/images/{split}_{k}.JPEG", image(k))
    write("set/train/n01/n01_boxes.txt", ["train_0.JPEG\t0\t0\t9\t9"])
    write("set/val/val_annotations.txt", listed("val_{k}.JPEG\tn0{number}\t0\t0\t9\t9", "val"))
    write("set/words.txt", ["n01\tfish, trout"])
    return truth(lambda k, name: f"n0{k % 3 + 1}", test="")


def scenes() -> dict:
    names = ["a/abbey", "b/bakery/shop", "b/bakery/kitchen"]
    for k in range(12):
        write(f"set/{names[k % 3]}/sun_{k}.jpg", image(k))
    write("set/ClassName.txt", [f"/{name}" for name in names])
    for fold, order in {"01": "train test", "02": "test train"}.items():
        for split, own in zip(("Training", "Testing"), order.split(), strict=True):
            write(
                f"set/Partitions/{split}_{fold}.txt", [f"/{names[k % 3]}/sun_{k}.jpg" for k, _, s in ROWS if s == own]
            )
    return truth(lambda k, name: names[k % 3][2:], val="")


def lesions() -> dict:
    for k in range(12):
        write(f"set/HAM10000_images_part_{1 + k // 6}/ISIC_{k}.jpg", image(k))
    rows = [{"lesion_id": f"HAM_{k}", "image_id": f"ISIC_{k}", "dx": name, "dx_type": "histo"} for k, name, _ in ROWS]
    write("set/HAM10000_metadata.csv", [row | {"dataset": ("vidir", "rosendahl")[k % 2]} for k, row in enumerate(rows)])
    write("set/hmnist_8_8_L.csv", [{"pixel0000": k, "label": k % 3} for k in range(12)])
    return truth(val="train", test="train")


def products() -> dict:
    save("{number}_final/{k}_0.JPG")
    for split, own in {"train": ("train", "val"), "test": ("test",)}.items():
        rows = listed("{k} {k} {number} {number}_final/{k}_0.JPG", *own)
        write(f"set/Ebay_{split}.txt", ["image_id class_id super_class_id path", *rows])
    return truth(lambda k, name: f"{k % 3 + 1}_final", val="train")


def fashion() -> dict:
    save("img/Tee_{number}/img_{k}.jpg")
    rows = [f"img/Tee_{k % 3 + 1}/img_{k}.jpg      {split}" for k, _, split in ROWS]
    write("set/Eval/list_eval_partition.txt", ["12", "image_name  evaluation_status", *rows])
    return truth(lambda k, name: f"Tee_{k % 3 + 1}")


def actions() -> dict:
    save("images/{name}/v_{k}.jpg")
    write("set/ucfTrainTestlist/trainlist01.txt", listed("{name}/v_{k}.jpg {number}", "train", "val"))
    write("set/ucfTrainTestlist/testlist01.txt", listed("{name}/v_{k}.jpg", "test"))
    return truth(val="train")


@pytest.mark.parametrize(
    "layout", [food, birds, textures, dogs, pets, aircraft, tiny_imagenet, scenes, lesions, products, fashion, actions]
)
def test_a_public_set_trains_as_it_is_published(layout) -> None:
    expected = layout()
    assert images("set") == expected
    assert images(shutil.make_archive("all", "tar", ".", "set")) == expected
    if layout in (aircraft, pets):  # their lists have bare numbers or names, so they count only within the path
        with pytest.raises(ValueError, match=r"--data\.labels"):
            images("set/images")
    elif Path("set/images").exists():
        assert images("set/images") == expected


@pytest.mark.parametrize("path", ["set", "set/images"])
@pytest.mark.parametrize(
    "files",
    [
        {"meta/train.json": {"abbey": ["abbey/100"]}, "meta/test.json": {"abbey": ["abbey/103"]}},
        {"val.json": {"images": [{"id": 1, "file_name": "103.jpg"}]}},
        {"splits.json": {"train": [100, 101, 102], "test": [103, 104]}},
        {"annotations.json": [{"file": "103.jpg", "set": "test"}]},
    ],
)
def test_lists_in_json_stop_a_run(path: str, files: dict) -> None:
    save("images/{name}/10{k}.jpg")
    for name, content in files.items():
        write(f"set/{name}", json.dumps(content))
    if path == "set/images" and "meta/test.json" not in files:  # it has no paths
        assert images(path) == truth(val="train", test="train")
        return
    with pytest.raises(ValueError, match=r"\.json may have splits.*train\.txt and test\.txt") as raised:
        images(path)
    assert images(path, **advised(raised.value)) == truth(val="train", test="train")
    expected = food()
    assert images(path) == expected


def folder_and_archives() -> list[str]:
    return ["set", shutil.make_archive("all", "tar", ".", "set"), shutil.make_archive("flat", "tar", "set")]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("ood_test.yaml", ["abbey/103", "hot dog/104"]),
        ("val.json", json.dumps({"images": [{"id": 1, "file_name": "103.jpg"}]})),
        ("annotations/instances.json", json.dumps([{"file": "103.jpg", "set": "test"}])),
        ("splits/test/a.txt", ["abbey/103.jpg"]),
        ("meta/test/a.csv", [{"file": "abbey/103.jpg", "label": "abbey"}]),
        ("test/labels.csv", ["file,label", *listed("{name}/10{k}.jpg,{name}")]),
    ],
)
def test_a_list_that_cannot_be_followed_stops_a_run_from_a_folder_and_from_its_archive(name: str, content) -> None:
    save("images/{name}/10{k}.jpg")
    write(f"set/{name}", content)
    for path in folder_and_archives():
        with pytest.raises(ValueError, match=f"{name} may have splits") as raised:
            images(path)
        assert images(path, **advised(raised.value)) == truth(val="train", test="train")


def test_a_table_among_the_images_of_a_folder_named_test_stops_no_run() -> None:
    save("test/10{k}.jpg")
    write("set/test/labels.csv", ["file,label", *listed("10{k}.jpg,{name}")])
    expected = truth(val="train", test="train")
    assert images("set/test") == expected
    assert images(shutil.make_archive("all", "tar", "set", "test"), split="test") == expected


@pytest.mark.parametrize(
    "files",
    [
        {"splits/0/train": ("train", "val"), "splits/0/test": ("test",), "splits/1/train": ("test",)},
        {"lists/train": ("train", "val", "test"), "meta/test": ("test",)},
    ],
    ids=["the first fold", "the held-out split"],
)
def test_lists_that_disagree_are_followed_in_an_archive_as_in_its_folder(files: dict) -> None:
    save("images/{name}/10{k}.jpg")
    for name, splits in files.items():
        write(f"set/{name}.txt", listed("{name}/10{k}.jpg", *splits))
    for path in folder_and_archives():
        assert images(path) == truth(val="train")


def test_the_lists_of_an_archive_are_copied_into_the_cache_wherever_their_paths_lead() -> None:
    expected = food()
    with tarfile.open("all.tar", "w") as archive:
        archive.add("set", "../../../../outside")
    assert images("all.tar", cache="a/b/cache") == expected
    copies = [file for file in Path().rglob("test.txt") if file.parts[0] != "set"]
    assert [file.parts[-4:-1] for file in copies] == [("unpacked", "outside", "meta")]


def test_the_notes_on_single_images_are_not_copied_from_an_archive() -> None:
    save("images/{name}/10{k}.jpg")
    for name in listed("set/labels/10{k}.txt"):
        write(name, "0 0.5 0.5 1 1")
    assert images(shutil.make_archive("all", "tar", ".", "set")) == truth(val="train", test="train")
    assert not list(Path(".cache").rglob("10*.txt"))


def test_json_files_about_other_things_stop_no_run() -> None:
    save("images/{name}/test_{k}.jpg")
    write("set/images/abbey/test_0.json", json.dumps({"imagePath": "test_0.jpg"}))
    write("set/labels.json", json.dumps({"test_0.jpg": "abbey", "test_2.jpg": "train"}))
    for split in ("train", "test"):
        write(f"set/{split}.json", json.dumps([{"id": 1, "text": "another set"}]))
    assert images("set/images") == truth(val="train", test="train")
    for split in ("train", "test"):  # among the data, such a pair would be in doubt by its names
        Path(f"set/{split}.json").unlink()
    assert images(shutil.make_archive("all", "tar", ".", "set")) == truth(val="train", test="train")


def test_another_fold_or_none_can_be_chosen() -> None:
    first = textures()
    assert images("set", split_by="*2.txt") == {"train": first["test"], "val": first["train"], "test": first["val"]}
    assert images("set", split_by="none") == truth(val="train", test="train")
    assert images("set", split="train+val") == truth(val="train")
    with pytest.raises(ValueError, match=r"--data\.split_by"):
        images("set", split_by="*3.txt")


@pytest.mark.parametrize(
    ("layout", "table"), [(pets, "annotations/trainval.txt"), (tiny_imagenet, "val/val_annotations.txt")]
)
def test_a_list_takes_columns_by_position(layout, table: str) -> None:
    expected = layout()
    assert images("set", columns=[0, 1]) == expected
    found = images("set", labels=f"set/{table}", columns=[0, 1])
    assert (found["train"], found["val"]) == (expected["train"], expected["val"])


def test_the_lists_of_a_neighboring_set_are_not_followed() -> None:
    save("train/{name}/{k}.jpg")
    for name in ("set/other/abbey/0.jpg", "set/test/abbey/0.jpg"):
        write(name, image(50))
    for name in ("set/other/val.txt", "set/test.txt"):
        write(name, ["abbey/0.jpg"])
    assert images("set/train") == truth(val="train", test="train")


@pytest.mark.parametrize("field", ["jpg", "input.jpg"])
def test_webdataset_and_its_conversion(field: str) -> None:
    from tests.support.image_folders import write_tar

    members = {}
    for k, _, split in ROWS:
        about = {"json": json.dumps({"label": k % 3, "split": split})} if field == "jpg" else {"output.cls": str(k % 3)}
        members |= {f"{k}.{field}": image(k)} | {f"{k}.{name}": text.encode() for name, text in about.items()}
    write_tar(Path("a.tar"), members)
    expected = truth(lambda k, name: str(k % 3), **({} if field == "jpg" else {"val": "train", "test": "train"}))
    rows = [
        {"jpg": {"bytes": image(k)}, "json": {"label": k % 3, "split": split}, "__key__": str(k)}
        for k, _, split in ROWS
    ]
    write("a.parquet", rows)
    assert images("a.tar") == expected
    assert images("a.parquet") == truth(lambda k, name: str(k % 3))
