"""The pictures of ``vision/finetune``: splits, classes from folders or tables, deep pictures, and ``dopt data``."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
import timm
import torch
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.vision import reading
from lightning_dopt.recipes.vision.finetune import Finetune
from lightning_dopt.recipes.vision.pictures import PictureFolder
from PIL import Image

import lightning_dopt as dopt
from lightning_dopt.cli import main
from lightning_dopt.export import export_checkpoint
from tests.support.trainer_tools import trainer

pytestmark = pytest.mark.filterwarnings("ignore")
SMALL = {"channels": [4, 4, 4, 4], "stem_width": 4}


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])


def save(names: str, root: str = "photos", pixels=None) -> None:
    for name in names.split():
        file = Path(root, name if "." in name else f"{name}.png")
        file.parent.mkdir(parents=True, exist_ok=True)
        own = np.random.default_rng(list(name.encode())).integers(0, 256, (8, 8, 3), np.uint8)
        Image.fromarray(own if pixels is None else pixels).save(file)


def found(**options) -> str:
    """Return the class and the stem of each picture, with bars between the splits."""
    data = PictureFolder("photos", val_fraction=0.0, **options)
    data.setup("fit")
    return "|".join(" ".join(p.label + Path(p.name).stem for p in own) for own in data.splits.values())


def tiny(name: str = "resnet10t", **options) -> Finetune:
    return Finetune(name, **{"image_size": 32, "pretrained": False, "model_args": SMALL} | options)


@pytest.mark.parametrize(
    ("files", "read", "warning"),
    [
        ("train/a/1 train/b/2 eval/a/3", "a1 b2|a3|", ""),
        ("TrainSet/a/1 TrainSet/b/2 dev_set/a/3 testing/b/4", "a1 b2|a3|b4", ""),
        ("seg_train/seg_train/a/1 seg_train/seg_train/b/2 seg_test/seg_test/a/3 seg_pred/4", "a1 b2||a3", "4.png"),
        ("a/train/1 a/test/2 b/train/3 b/val/4", "a1 b3|b4|a2", ""),
        ("a/1 b/2 test/a/3", "a1 b2||a3", ""),
        ("train/a/1 train/b/2 later/a/3 later/b/4", "a1 b2||", "left out 2 file"),
        ("train/a/1 train/b/2 test/unknown/3", "a1 b2||unknown3", "only testing has the class(es) 'unknown'"),
        ("bus/1 train/2", "bus1 train2||", ""),
        ("invalid/1 valid/2", "invalid1 valid2||", ""),
        ("a/1 b/2 a/test/3", "a1 b2||a3", ""),
        ("is_train=1/a/1 is_train=1/b/2 is_train=0/a/3", "a1 b2||a3", ""),
        ("a/train_1 b/train_2 a/test_3", "atrain_1 btrain_2||atest_3", ""),
        ("train/bus/1 train/train/2 val/train/3", "bus1 train2|train3|", ""),
        ("freight_train/1 test_tube/2 cat/3", "cat3 freight_train1 test_tube2||", ""),
        ("freight_train/1 toy_train/2", "freight_train1 toy_train2||", ""),
    ],
)
def test_splits_and_classes_of_folders(files: str, read: str, warning: str, capsys) -> None:
    save(files)
    assert found() == read
    said = capsys.readouterr().err
    assert warning in said if warning else "warning" not in said


@pytest.mark.parametrize(
    ("files", "said"),
    [
        ("train/1 eval/2", "no images in subfolders of classes"),
        ("train_images/1 test_images/2", "with a class in a table (--data.labels)"),
        ("train/Cat/1 train/Dog/2 val/cat/3", "a class is spelled 'Cat' and 'cat'"),
        ("train/a/images/1 train/b/images/2 val/images/3", "'images', which training lacks"),
    ],
)
def test_folders_that_are_no_classes_are_refused(files: str, said: str) -> None:
    save(files)
    with pytest.raises(ValueError, match=re.escape(said)):
        found()


@pytest.mark.parametrize(
    ("files", "tables", "options", "read"),
    [
        ("train/1 train/2 test/1", {"train.csv": "id,label\n1,a\n2,b", "sample_submission.csv": "id,label\n1,b"}, {}, "a1 b2||"),
        ("train/1 train/2 val/1", {"train.csv": "file,class\n1.png,a\n2.png,b", "val.csv": "file,class\n1.png,b"}, {}, "a1 b2|b1|"),
        ("train/1 train/2 val/1", {"train/metadata.csv": "file_name,label\n1.png,a\n2.png,b"}, {}, "a1 b2||"),
        ("x/1 x/2 x/3", {"a.csv": "Path;Label;Split\nC:\\d\\x\\1.PNG;a;train\nx/2.png;b;\n3;a;Valid\n4;a;test"}, {}, "a1 b2|a3|"),
        ("x/1 y/1 y/2", {"a.tsv": "name\tkind\nx/1\ta\ny/1\tb\n2\t"}, {"columns": ["name", "kind"]}, "a1 b1||"),
        ("x/1 y/2", {"../a.csv": "file,label\n1.png,b\n2.png,a"}, {"labels": "a.csv"}, "a2 b1||"),
        ("x/1 y/2", {"a.csv": "file,label\n1.png,b\n2.png,a"}, {}, "x1 y2||"),
    ],
)  # fmt: skip
def test_classes_from_tables(files: str, tables: dict, options: dict, read: str) -> None:
    save(files)
    for name, content in tables.items():
        Path("photos", name).write_text(content, encoding="utf-8-sig", newline="\r\n")
    assert found(**options) == read


@pytest.mark.parametrize(
    ("table", "said"),
    [
        ("file,label\n1.png,a", "line 2: '1.png' may be x/1.png or y/1.png"),
        ("file,label\nx/1.png,a\nx/1,b\ny/1,a\ny/1,b", "line 3: x/1.png has a different class in a.csv, line 2"),
        ("file,label\nx/1.png,a,b", "line 2: 3 fields, the header has 2"),
        ("a,b\n1,2", "line 1: the columns are 'a', 'b'"),
    ],
)
def test_a_doubtful_table_is_refused(table: str, said: str) -> None:
    save("x/1 y/1")
    Path("a.csv").write_text(table)
    with pytest.raises(ValueError, match=f"^a.csv, {said}"):
        found(labels="a.csv")


def test_a_split_with_an_unknown_name_is_refused() -> None:
    save("x/1 y/1 y/2")
    Path("a.csv").write_text("file,label,split\nx/1.png,a,train\ny/1.png,b,train\ny/2.png,a,later")
    with pytest.raises(ValueError, match=r"'split', a\.csv has the splits 'later', 'train'"):
        found(labels="a.csv")
    assert found(labels="a.csv", split="train") == "a1 b1||"


@pytest.mark.parametrize("mode", ["L", "RGB", "I;16", "P", "CMYK"])
def test_a_tiff_is_upright_in_every_orientation(mode: str) -> None:
    upright = Image.fromarray(np.arange(0, 240, 10, dtype=np.uint8).reshape(4, 6))
    ways = Image.Transpose
    stored = [ways.FLIP_LEFT_RIGHT, ways.ROTATE_180, ways.FLIP_TOP_BOTTOM, ways.TRANSPOSE, ways.ROTATE_90]
    for tag, way in enumerate([*stored, ways.TRANSVERSE, ways.ROTATE_270], 2):
        upright.transpose(way).convert(mode).save("a.tif", tiffinfo={274: tag})
        assert np.array_equal(reading.read("a.tif", bits=8).convert("L"), upright), tag


@pytest.mark.slow
def test_the_guide_reads_deep_and_turned_pictures_as_training_does(capsys) -> None:
    ramp = np.arange(0, 4096, 4, dtype=np.uint16).reshape(32, 32)
    save("train/a/1.tif train/b/2.png", pixels=ramp)
    Path("photos/val/a").mkdir(parents=True)
    Image.fromarray(ramp // 2).save("photos/val/a/3.tif", tiffinfo={274: 6})
    module, data = tiny(), PictureFolder("photos")
    trainer("auto", 1, max_steps=1, callbacks=[LastCheckpoint("saves")]).fit(module, data)
    export_checkpoint("saves/last.ckpt", "my_model")
    seen = next(iter(data.val_dataloader()))[0]
    assert reading.read("photos/val/a/3.tif", bits=module.bits).getextrema() == (0, 127)  # half as bright, and stays so
    guide = (Path(__file__).parents[2] / "docs/guides/finetune_vision.md").read_text()
    snippet, names = re.search(r"```python no-run\n(.*?)```", guide, re.DOTALL)[1], {}
    exec(snippet.replace("new.jpg", "photos/val/a/3.tif"), names)
    assert torch.equal(names["image"], seen[0])
    assert torch.equal(names["logits"], module.eval()(seen))
    found(bits=16)
    assert "3 of 3 images are nearly black" in capsys.readouterr().err


@pytest.mark.slow
def test_the_export_of_an_export_keeps_the_arguments_of_its_network() -> None:
    save("a/1 a/2 b/3 b/4", pixels=np.arange(192, dtype=np.uint8).reshape(8, 8, 3))
    for folder in ("first", "second"):
        module = tiny(model_args=SMALL | {"global_pool": "max"}) if folder == "first" else Finetune("first")
        trainer("auto", 1, max_steps=1, callbacks=[LastCheckpoint("saves")]).fit(module, PictureFolder("photos"))
        export_checkpoint("saves/last.ckpt", folder)
    images = torch.randn(1, 3, 64, 64)
    assert torch.equal(timm.create_model("local-dir:second", pretrained=True).eval()(images), module.eval()(images))


@pytest.mark.slow
def test_a_site_with_other_classes_is_refused_unless_all_name_them() -> None:
    def site(run: str, name: str, steps: int, **options) -> None:
        made = trainer(dopt.SiteStrategy(str(Path(run).absolute()), name=name), 1, max_steps=steps, max_epochs=-1)
        made.fit(tiny(), PictureFolder(name, val_fraction=0.0, **options))

    save("blue/1 green/2", "north")
    save("green/1 red/2", "south")
    site("run", "north", 1)
    with pytest.raises(ValueError, match=r"all machines must agree on '--data.classes'"):
        site("run", "south", 2)
    for steps, name in enumerate(("north", "south"), 1):
        site("union", name, steps, classes=["blue", "green", "red"])
    export_checkpoint("union", "out")
    assert timm.create_model("local-dir:out", pretrained=True).pretrained_cfg["label_names"] == ["blue", "green", "red"]


@pytest.mark.slow
def test_dopt_data_counts_the_classes_and_draws_them(capsys) -> None:
    for label, color in (("red", (200, 0, 0)), ("blue", (0, 0, 200))):
        save(f"train/{label}/1 train/{label}/2 val/{label}/3", pixels=np.full((8, 8, 3), color, np.uint8))
    Path("photos/notes.txt").touch()
    main(["data", "-c", "vision/finetune", "--model.name", "resnet10t", "--model.image_size", "32", "--sheet", "a.png"])
    assert capsys.readouterr().out.splitlines() == [
        "photos: training: train/CLASS/; validation: val/CLASS/; testing: none",
        "2 classes, from folders: blue, red",
        "4 images for training and 2 for validation",
        "the first image: photos/train/blue/1.png is 'blue'",
        "left out 1 file(s) without an image extension: photos/notes.txt",
        "warning: 2 of 2 images for validation are also trained on, such as photos/val/blue/3.png as photos/train/blue/1.png: "
        "remove the copies, or the scores are too good",
        "",
        "class    train      val     test",
        "blue         2        1        0",
        "red          2        1        0",
        "",
        "a.png shows 2 classes as the model will see them, as 3 x 32 x 32",
    ]
    sheet = Image.open("a.png")
    assert [sheet.getpixel((300, y)) for y in (70, 200)] == [(0, 0, 200), (200, 0, 0)]
