"""vision/finetune: folders as people have them, sites with pictures of their own, resumed runs, a pretrained model."""

from __future__ import annotations

import contextlib
import csv
import shutil
import unicodedata
from pathlib import Path

import numpy as np
import pytest
import timm
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from PIL import Image
from sklearn.datasets import load_digits
from torch.nn import functional

import lightning_dopt as dopt
from lightning_dopt.export import KEY, export_checkpoint
from lightning_dopt_command import main
from recipes._common.classes import shares_differ
from recipes._common.errors import InputError
from recipes.vision import reading
from recipes.vision.finetune import Finetune
from recipes.vision.pictures import PictureFolder
from tests.support.image_folders import save, tiny
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning:lightning.pytorch")


def noise(root: Path, counts: dict[str, int], seed: int = 0, mode: str = "RGB") -> str:
    random = np.random.default_rng(seed)
    for label, count in counts.items():
        for index in range(count):
            pixels = random.integers(0, 256, (20 + index, 30, 3), dtype=np.uint8)
            save(root / label / f"{index}.png", Image.fromarray(pixels).convert(mode))
    return str(root)


def data_of(path: str | Path, stage: str = "fit", **options) -> PictureFolder:
    data = PictureFolder(str(path), **options)
    data.setup(stage)
    return data


def logits_and_labels(model, names: list[str], config: dict, pictures) -> tuple[torch.Tensor, torch.Tensor]:
    transform, mode = timm.data.create_transform(**config), "L" if config["input_size"][0] == 1 else "RGB"
    images = torch.stack([transform(Image.open(file).convert(mode)) for file in pictures])
    with torch.no_grad():
        return model.eval()(images), torch.tensor([names.index(Path(file).parent.name) for file in pictures])


# ---------------------------------------------------------------------- files


def test_pictures_are_read_as_a_viewer_shows_them(tmp_path: Path) -> None:
    palette = Image.new("P", (4, 2), 1)
    palette.putpalette([0, 0, 0, 10, 20, 30])
    cases = {
        "gray.png": (Image.new("L", (4, 2), 7), {}, 7),
        "bits.png": (Image.new("1", (4, 2), 1), {}, 255),
        "deep.png": (Image.fromarray(np.full((2, 4), 100 * 257, np.uint16)), {}, 100),
        "float.tif": (Image.new("F", (4, 2), 0.2), {}, 51),
        "clear.png": (Image.new("RGBA", (4, 2), (0, 0, 0, 0)), {}, (255, 255, 255)),
        "solid.png": (Image.new("RGBA", (4, 2), (1, 2, 3, 255)), {}, (1, 2, 3)),
        "clear_gray.png": (Image.new("LA", (4, 2), (0, 0)), {}, 255),
        "palette.gif": (palette, {}, (10, 20, 30)),
        "clear_palette.png": (palette, {"transparency": 1}, (255, 255, 255)),
        "print.tif": (Image.new("CMYK", (4, 2), (255, 0, 0, 0)), {}, (0, 255, 255)),
    }
    for name, (image, options, color) in cases.items():
        assert reading.read(str(save(tmp_path / name, image, **options))).getpixel((0, 0)) == color, name
    turned = Image.Exif()
    turned[0x0112] = 6
    assert reading.read(str(save(tmp_path / "turned.jpg", Image.new("RGB", (4, 2)), exif=turned))).size == (2, 4)


@pytest.mark.slow
def test_a_folder_as_people_have_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    image, accent = Image.new("RGB", (9, 9)), unicodedata.normalize("NFD", "café")
    used = ["cat/A.JPG", "cat/2023/may/b.Png", f"{accent}/c d.jpeg", "train/old/e.webp"]
    for name in [*used, "cat/._A.JPG", ".trash/f.jpg", "__MACOSX/cat/A.JPG", "cat/.thumbnails/g.png", "cover.jpg"]:
        save(tmp_path / name, image, format="PNG")
    (tmp_path / "empty").mkdir()
    (tmp_path / "cat" / "circle").symlink_to(tmp_path)
    (tmp_path / "cat" / "gone.jpg").symlink_to(tmp_path / "nowhere")
    for name in ("cat/Thumbs.db", "cat/notes.txt", "cat/nothing.jpg"):
        (tmp_path / name).touch()
    whole = save(tmp_path / "cat" / "cut.jpg", Image.effect_noise((64, 64), 50))
    whole.write_bytes(whole.read_bytes()[:1000])
    data = data_of(tmp_path, val_fraction=0.0)
    assert (data.classes, data.channels) == (["café", "cat", "train"], 3)
    assert {picture.file for picture in data.splits["train"]} == {str(tmp_path / name) for name in used}
    said = capsys.readouterr().err
    assert all(name in said for name in ("cut.jpg", "nothing.jpg", "gone.jpg", "notes.txt", "cover.jpg"))
    assert not any(name in said for name in ("Thumbs", "MACOSX", "._A"))


def test_splits_come_from_folders_or_from_the_hashes(tmp_path: Path) -> None:
    noise(tmp_path, {"Train/a": 20, "Train/b": 10, "Train/c": 1, "test/a": 2}, mode="L")

    def counts(data: PictureFolder) -> dict[str, str]:
        return {split: "".join(p.label for p in pictures) for split, pictures in data.splits.items()}

    data = data_of(tmp_path)
    found = counts(data)
    assert sorted(found["train"] + found["val"]) == [*"a" * 20, *"b" * 10, "c"]
    assert (found["train"][-1], 0 < len(found["val"]) < 9, found["test"]) == ("c", True, "aa")
    assert not set(data.splits["train"]) & set(data.splits["val"])
    assert data.splits["val"] != data_of(tmp_path, seed=1).splits["val"]
    assert data.channels == 1
    noise(tmp_path, {"valid/b": 1})
    data = data_of(tmp_path)
    assert (len(data.splits["train"]), counts(data)["val"], data.channels) == (31, "b", 3)


@pytest.mark.parametrize(
    ("counts", "options", "said"),
    [
        ({}, {}, "no such folder"),
        ({".": 2}, {}, r"no images in subfolders.*2 file\(s\) outside"),
        ({"pets/a": 2, "pets/b": 2}, {}, "only one class, 'pets'.*or name .*pets$"),
        ({"set/train/a": 2, "set/val/a": 2}, {}, "'set' holds the classes"),
        ({"val/a": 1, "val/b": 1}, {}, "no images for training"),
        ({"a": 2, "b": 2}, {"classes": ["a", "c"]}, "does not list 'b'"),
    ],
)
def test_a_folder_that_cannot_be_used_is_refused(tmp_path: Path, counts: dict, options: dict, said: str) -> None:
    with pytest.raises(InputError, match=said):
        data_of(noise(tmp_path / "data", counts), **options)


def test_a_wrong_name_of_a_model_gets_a_hint() -> None:
    with pytest.raises(ValueError, match=r"did you mean 'resnet18\.a1_in1k'"):
        Finetune("resnet18.a1_in1")


# ---------------------------------------------------------------------- sites


class Seen(Callback):
    """The labels of training."""

    def __init__(self) -> None:
        self.labels: set[int] = set()

    def on_train_batch_start(self, trainer, module, batch, index) -> None:
        self.labels |= set(batch[1].tolist())


STRATEGIES = {
    "ddp": lambda: "ddp",
    "slow_link": lambda: dopt.strategies.SlowLinkStrategy(2),
    "gossip": lambda: "gossip",
    "sharded": dopt.ShardedStrategy,
}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_sites_with_unequal_pictures_and_classes(tmp_path: Path, strategy: str) -> None:
    sites = [
        noise(tmp_path / "one", {"train/cat": 7, "train/dog": 6, "val/cat": 5, "val/dog": 4}),
        noise(tmp_path / "two", {"train/ant": 2, "train/dog": 1, "val/ant": 1}, seed=1, mode="L"),
    ]

    def job(rank: int) -> tuple:
        module, seen = tiny(), Seen()
        run = trainer(STRATEGIES[strategy](), max_epochs=2, callbacks=[seen], default_root_dir=tmp_path)
        with pytest.warns(UserWarning, match="BatchNorm learns different") if rank == 0 else contextlib.nullcontext():
            run.fit(module, PictureFolder(sites[rank], batch_size=2))
        logged = {key: float(run.callback_metrics[f"val/{key}"]) for key in ("loss", "acc")}
        run.save_checkpoint(tmp_path / "end.ckpt")
        return module.label_names, seen.labels, run.global_step, logged

    first, second = on_ranks(job)
    assert first[:3] == (["ant", "cat", "dog"], {1, 2}, 8)  # 16 pictures an epoch, on both ranks together
    assert second[:3] == (["ant", "cat", "dog"], {0, 2}, 8)
    assert first[3] == second[3]
    if (tmp_path / "end.ckpt").is_file():
        module = Finetune.load_from_checkpoint(tmp_path / "end.ckpt")
        logits, labels = logits_and_labels(
            module, module.label_names, module.data_config, list(tmp_path.glob("*/val/*/*"))
        )
        assert first[3]["loss"] == pytest.approx(float(functional.cross_entropy(logits, labels)), rel=1e-4)
        assert first[3]["acc"] == pytest.approx(float((logits.argmax(1) == labels).float().mean()))


@pytest.mark.slow
def test_what_is_wrong_at_one_site_ends_all_ranks(tmp_path: Path) -> None:
    good = noise(tmp_path / "good", {"cat": 3, "dog": 3})
    cases = {
        "rank 1: --data.path nowhere: no such folder": ("ddp", "nowhere"),
        "ranks spell a class 'Cat' and 'cat'": ("slow_link", noise(tmp_path / "upper", {"Cat": 3, "dog": 3})),
        "rank 1: 'set' holds the classes": ("slow_link", noise(tmp_path / "deep", {"set/cat": 3, "set/dog": 3})),
        "rank 1 has different data": ("pipeline", noise(tmp_path / "alike", {"cat": 3, "dog": 3}, seed=1)),
    }

    def job(rank: int) -> None:
        for said, (strategy, other) in cases.items():
            with pytest.raises(InputError, match=said):
                trainer(strategy, max_epochs=1).fit(tiny(), PictureFolder(other if rank else good))

    on_ranks(job)


@pytest.mark.slow
def test_the_new_weights_depend_on_the_seed_alone(tmp_path: Path) -> None:
    path, weights = noise(tmp_path, {"a": 2, "b": 2}), []
    for seed in (0, 0, 1):
        module = tiny(seed=seed)
        trainer("auto", 1).validate(module, PictureFolder(path), verbose=False)
        weights.append(flat(module))
        torch.rand(1)
    assert torch.equal(weights[0], weights[1])
    assert not torch.equal(weights[0], weights[2])


@pytest.mark.slow
def test_a_picture_that_fails_in_training_is_named(tmp_path: Path) -> None:
    noise(tmp_path, {"a": 2, "b": 2})
    (tmp_path / "b" / "1.png").write_text("<html>")
    with pytest.raises(InputError, match=r"cannot read .*b/1\.png"):
        trainer("auto", 1, max_epochs=1).fit(tiny(), PictureFolder(str(tmp_path), check=False, val_fraction=0.0))


def test_frozen_statistics_do_not_move(tmp_path: Path) -> None:
    module = tiny(freeze_statistics=True)
    trainer("auto", 1, max_epochs=2).fit(module, PictureFolder(noise(tmp_path, {"a": 3, "b": 3})))
    assert module.model.training
    assert not any(buffer.any() for name, buffer in module.named_buffers() if name.endswith("running_mean"))


def test_shares_of_classes_that_differ() -> None:
    assert shares_differ([{"a": 90, "b": 10}, {"a": 20, "b": 80}])
    assert not shares_differ([{"a": 60, "b": 40, "rare": 1}, {"a": 5, "b": 5}])


@pytest.mark.slow
def test_pretrained_statistics_stay_where_sites_differ_and_a_run_continues_as_it_began(tmp_path: Path) -> None:
    first = tiny()
    trainer("auto", 1, max_steps=1).fit(first, PictureFolder(noise(tmp_path / "both", {"a": 4, "b": 4})))
    first.trainer.save_checkpoint(tmp_path / "first.ckpt")
    export_checkpoint(tmp_path / "first.ckpt", tmp_path / "model")
    own = [noise(tmp_path / name, {name: 8}) for name in "ab"]

    def job(rank: int) -> list:
        def moves(path: str, steps: int = 2, saved=None, freeze_statistics=None) -> tuple:
            module = Finetune(str(tmp_path / "model"), freeze_statistics=freeze_statistics)
            run = trainer("slow_link", max_steps=steps)
            run.fit(module, PictureFolder(path, batch_size=2), ckpt_path=saved)
            run.save_checkpoint(tmp_path / f"{steps}.ckpt")
            return not torch.equal(
                module.model.bn1.running_mean, first.model.bn1.running_mean
            ), module.freeze_statistics

        found = [moves(own[rank]), moves(str(tmp_path / "both")), moves(own[rank], freeze_statistics=False)]
        return [*found, moves(own[rank], 3, tmp_path / "2.ckpt")]

    assert on_ranks(job)[0] == [(False, True), (True, None), (True, False), (True, False)]


# ---------------------------------------------------------------------- checkpoints


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_a_run_resumes_bit_for_bit_within_an_epoch(tmp_path: Path, workers: int) -> None:
    sites = [noise(tmp_path / "one", {"a": 8, "b": 7}), noise(tmp_path / "two", {"c": 5}, seed=1)]

    def job(rank: int) -> list[torch.Tensor]:
        torch.multiprocessing.current_process().daemon = False  # which may have no workers
        ends = []
        for seed, resumed in enumerate([None, tmp_path / "step=6.ckpt"]):
            torch.manual_seed(seed)
            module = tiny()
            saves = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=6, save_top_k=-1)
            run = trainer(dopt.strategies.SlowLinkStrategy(4), max_epochs=3, callbacks=[saves])
            run.fit(module, PictureFolder(sites[rank], batch_size=2, num_workers=workers), ckpt_path=resumed)
            assert (run.num_training_batches, run.global_step) == (4, 12)
            ends.append(flat(module))
        return ends

    for whole, resumed in on_ranks(job):
        assert torch.equal(whole, resumed)


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Finetune]:
    """A folder with gray pictures and the checkpoint of a model whose input has a fixed size."""
    root, module = tmp_path_factory.mktemp("trained"), tiny("vit_tiny_patch16_224")
    run = trainer("auto", 1, max_epochs=1)
    run.fit(module, PictureFolder(noise(root / "data", {"a": 3, "b": 3, "c": 3}, mode="L")))
    run.save_checkpoint(root / "a.ckpt")
    return root, module


@pytest.mark.slow
def test_a_checkpoint_loads_without_the_data(trained: tuple[Path, Finetune]) -> None:
    root, module = trained
    loaded, images = Finetune.load_from_checkpoint(root / "a.ckpt"), torch.randn(2, 1, 32, 32)
    assert loaded.label_names == ["a", "b", "c"]
    assert torch.equal(loaded.eval()(images), module.eval()(images))
    described = torch.load(root / "a.ckpt", weights_only=True)[KEY]
    assert (described["num_classes"], described["in_chans"]) == (3, 1)
    assert [described["pretrained_cfg"][key] for key in ("input_size", "mean")] == [[1, 32, 32], [0.5]]


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(timm.models._hub, "load_model_config_from_path"), reason="this timm loads no folders")
def test_timm_loads_the_export_and_the_recipe_continues_from_it(trained: tuple[Path, Finetune], tmp_path: Path) -> None:
    root, module = trained
    main(["export", str(root / "a.ckpt"), str(tmp_path / "model")])
    model, files = timm.create_model(f"local-dir:{tmp_path / 'model'}", pretrained=True), list(root.glob("data/*/*"))
    exported = logits_and_labels(
        model, model.pretrained_cfg["label_names"], timm.data.resolve_model_data_config(model), files
    )
    assert all(map(torch.equal, exported, logits_and_labels(module, module.label_names, module.data_config, files)))
    again = Finetune(str(tmp_path / "model"))
    trainer("auto", 1).validate(again, PictureFolder(str(root / "data")), verbose=False)
    assert torch.equal(flat(again.model), flat(module.model))


@pytest.mark.slow
def test_a_checkpoint_is_tested_on_some_of_its_classes(trained: tuple[Path, Finetune], tmp_path: Path) -> None:
    root, module = trained
    data = PictureFolder(noise(tmp_path, {"test/b": 2, "test/c": 3}))
    (result,) = trainer("auto", 1).test(tiny(), data, ckpt_path=root / "a.ckpt", verbose=False)
    logits, labels = logits_and_labels(module, module.label_names, module.data_config, list(tmp_path.glob("*/*/*")))
    assert result["test/loss"] == pytest.approx(float(functional.cross_entropy(logits, labels)), rel=1e-4)
    noise(tmp_path, {"test/d": 1})
    with pytest.raises(InputError, match="does not know the class 'd'"):
        trainer("auto", 1).test(tiny(), data, ckpt_path=root / "a.ckpt", verbose=False)


@pytest.mark.slow
def test_another_run_is_not_resumed(trained: tuple[Path, Finetune], tmp_path: Path) -> None:
    root, name, path = trained[0], "vit_tiny_patch16_224", tmp_path / "data"
    shutil.copytree(root / "data", path)

    def resume(module: Finetune) -> None:
        trainer("auto", 1, max_epochs=2).fit(module, PictureFolder(str(path)), ckpt_path=root / "a.ckpt")

    with pytest.raises(InputError, match=f"a run with the model {name}, not resnet10t"):
        resume(tiny())
    with pytest.raises(InputError, match="the input size"):
        resume(tiny(name, image_size=48))
    with pytest.raises(InputError, match=r"--model\.lr .*allow_changes = True"):
        resume(tiny(name, lr=1e-7))
    (path / "a" / "0.png").unlink()
    with pytest.raises(InputError, match=r"a run with other training images.*--name"):
        resume(tiny(name))
    (path / "c").rename(path / "d")
    with pytest.raises(InputError, match=r"the classes \['a', 'b', 'c'\], not \['a', 'b', 'd'\]"):
        resume(tiny(name))


@pytest.mark.pretrained
def test_the_command_fine_tunes_a_pretrained_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])
    digits = load_digits(n_class=3)
    for index, (pixels, label) in enumerate(zip(digits.images[:120], digits.target, strict=False)):
        save(Path("photos", str(label), f"{index}.png"), Image.fromarray((pixels * 15).astype(np.uint8)).convert("RGB"))
    options = (
        "--model.image_size 64 --data.batch_size 16 --data.flip false --data.val_fraction 0.2 --trainer.max_epochs 2"
    )
    main(["fit", "-c", "vision/finetune", "--model.name", "resnet18.a1_in1k", "--trainer.devices=1", *options.split()])
    tuned = Finetune.load_from_checkpoint("runs/vision_finetune/checkpoints/last.ckpt")
    original = timm.create_model("resnet18.a1_in1k", pretrained=True)
    weights = [model.layer3[0].conv1.weight.flatten() for model in (tuned.model, original)]
    assert functional.cosine_similarity(*weights, dim=0) > 0.95
    assert not torch.equal(*weights)
    assert tuple(tuned.data_config["mean"]) == original.pretrained_cfg["mean"]
    with open("runs/vision_finetune/version_0/metrics.csv") as file:
        assert [float(row["val/acc"]) for row in csv.DictReader(file) if row["val/acc"]][-1] > 0.6
