"""Images and labels that are not what a classifier takes them for are handled or named."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from PIL import Image

from recipes._common.labels import doubts, doubts_about_scores
from recipes.vision import labels
from recipes.vision.masks import doubts_about_masks
from recipes.vision.pictures import PictureFolder
from tests.support.image_folders import save

NOISE = np.random.default_rng(0)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def noise(bands: int = 3) -> Image.Image:
    return Image.fromarray(NOISE.integers(0, 256, (8, 8, bands), dtype=np.uint8))


def read(**options) -> PictureFolder:
    data = PictureFolder("photos", **options)
    data.setup("fit")
    return data


def test_copies_are_held_out_together(capsys) -> None:
    for number in range(40):
        file = save(Path("photos", "ab"[number % 2], f"{number}.png"), noise())
        shutil.copy(file, file.with_stem(f"{number} - Copy"))
    train, val, _ = ({Path(image.file).read_bytes() for image in own} for own in read().splits.values())
    assert (len(train), len(val), train & val) == (34, 6, set())
    assert "warning" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("copy", "said"),
    [
        ("val/a/9.png", "that validation or testing has, too"),
        ("test/a/9.png", "that validation or testing has, too"),
        ("train/b/9.png", "several classes"),
    ],
)
def test_copies_are_named(copy: str, said: str, capsys) -> None:
    image = noise()
    for name, own in {"train/a/1.png": image, "train/a/3.png": noise(), "train/b/2.png": noise(), copy: image}.items():
        save(Path("photos", name), own)
    read(val_fraction=0.0)
    warning = capsys.readouterr().err
    assert all(part in warning for part in (said, "1.png"))
    assert ("9.png" in warning) == copy.startswith("train")


@pytest.mark.parametrize(
    ("names", "are_masks"),
    [
        ("a/images/1.png a/masks/1.png", True),
        ("images/1.jpg masks/1.png", True),
        ("scans/1.jpg ground_truth/1.png", True),
        ("scans/1.jpg annotations/1.png", True),
        ("benign/b(1).png benign/b(1)_mask.png", True),
        ("a/ISIC_1.jpg a/ISIC_1_segmentation.png", True),
        ("with_mask/1.png without_mask/1.png", False),
        ("mask/1.png nomask/1.png", False),
        ("masks/1.png gloves/2.png", False),
    ],
)
def test_masks_are_recognized_by_their_counterparts(names: str, are_masks: bool) -> None:
    assert bool(doubts_about_masks(Path(), names.split())) == are_masks


@pytest.mark.parametrize("kind", ["infrared", "pages", "cut out"])
def test_further_bands_are_named(kind: str, capsys) -> None:
    for name in ("a/1.tif", "b/2.tif"):
        image = noise(3 if kind == "pages" else 4)
        if kind == "cut out":
            image.putalpha(image.getchannel("A").point(lambda value: 255 * (value > 200)))
        save(Path("photos", name), image, save_all=True, append_images=[noise()] * (kind == "pages"))
    read()
    assert ("save the bands to train on as RGB" in capsys.readouterr().err) == (kind != "cut out")


@pytest.mark.parametrize(
    ("classes", "said"),
    [
        ("Effusion;Mass;Effusion|Mass", "lists"),
        ("a|b;c", "lists"),
        ("['a', 'b'];['c']", "lists"),
        ("0 5;16;3 7 9", "lists"),
        ("scab;rust;scab rust", "lists"),
        ("clear primary;clear primary water;clear primary road;haze primary;cloudy", "lists"),
        ("0.5;3.8", "scores"),
        ("very good;good;bad;very bad", None),
        ("red fox;gray fox;red wolf;gray wolf;hot dog;dog", None),
        ("1.0;2.0", None),
    ],
)
def test_labels_that_are_no_classes(classes: str, said: str | None) -> None:
    found = doubts_about_scores(classes.split(";")) + doubts(classes.split(";"))
    assert f"look like {said}" in found[0] if said else not found


@pytest.mark.parametrize(
    ("cells", "given", "classes"),
    [
        ("1 1.0 2.0", None, ["1", "2.0"]),
        ("1 1.0 2", ["1", "1.0", "2"], ["1", "1.0", "2"]),
        ("True TRUE x", None, ["true", "x"]),
    ],
)
def test_spellings_of_a_label_are_one_class(cells: str, given: list | None, classes: list[str]) -> None:
    for number in range(3):
        save(Path(f"photos/{number}.png"), noise())
    Path("photos/a.csv").write_text("id,label\n" + "".join(f"{k},{cell}\n" for k, cell in enumerate(cells.split())))
    assert read(val_fraction=0.0, classes=given).classes == classes


def test_a_row_is_not_compared_with_every_namesake() -> None:
    names = [f"clip{k}/0.png" for k in range(100)]
    finder = labels.Finder(names)
    with mock.patch.object(labels, "split_of_path", wraps=labels.split_of_path) as ranked:
        for name in names:
            for file, folder in ((name, ""), (f"/data/{name}", ""), ("0", name.removesuffix("/0.png"))):
                assert finder.find(labels.Row("", file, "a", "train"), folder) == name
    assert ranked.call_count <= 300
