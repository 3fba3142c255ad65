"""New runs draw the shares of ranks and keep the numbers of classes. Stored runs keep their classes."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest
from lightning.pytorch import Callback

from lightning_dopt import SiteStrategy
from lightning_dopt.export import division, export_checkpoint
from recipes._common import classifier
from recipes._common.history import DividedData
from recipes.last_checkpoint import LastCheckpoint
from recipes.llm.classify import LabeledTexts, TextClassifier
from recipes.vision.finetune import Finetune
from recipes.vision.pictures import PictureFolder
from tests.support import hub
from tests.support.classified_text import save_bert
from tests.support.image_folders import encoded_images, tiny, write_shard
from tests.support.recipe_jobs import dopt, scores
from tests.support.trainer_tools import on_ranks, trainer

datasets = pytest.importorskip("datasets")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(autouse=True)
def _classes_in_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    images = encoded_images(32)
    write_shard(Path("images.parquet"), [each for pair in zip(images[:16], images[16:], strict=True) for each in pair])
    rows = datasets.Dataset.from_dict({"text": [f"text {k}" for k in range(32)], "label": [1, 0] * 16})
    rows.cast_column("label", datasets.ClassLabel(names=["dog", "cat"])).to_parquet("texts.parquet")


class Seen(Callback):
    def __init__(self) -> None:
        self.labels = set()

    def on_train_batch_start(self, trainer, module, batch, batch_idx) -> None:
        self.labels.update(module.label_names[label] for label in batch[1])


def fit(kind: str, place: str, run: str, steps: int, **options) -> tuple[list, set]:
    """Return the classes, and those that this rank has trained on. A machine at a bucket has no checkpoint."""
    options |= {"batch_size": 8, "val_fraction": 0.0}
    if kind == "images":
        module, data = tiny(), PictureFolder("images.parquet", **options)
    else:
        module, data = TextClassifier("bert"), LabeledTexts("texts.parquet", **options)
    seen = Seen()
    if place == "bucket":
        trainer(SiteStrategy(Path(run).absolute(), name="a"), max_steps=steps, callbacks=[seen]).fit(module, data)
    else:
        trainer(place, max_steps=steps, callbacks=[seen, LastCheckpoint(run)]).fit(module, data, ckpt_path="last")
    return module.label_names, seen.labels


@pytest.mark.parametrize("place", ["ddp", "sharded", "bucket"])
@pytest.mark.parametrize("kind", ["images", "texts"])
def test_ranks_see_all_classes_and_a_run_keeps_their_order(kind: str, place: str) -> None:
    save_bert()

    def job(rank: int) -> None:
        assert fit(kind, place, "new", 2) == fit(kind, place, "new", 4) == (["dog", "cat"], {"cat", "dog"})
        if place == "bucket":
            return
        order = ["cat", "dog"]
        assert fit(kind, place, "own", 2, classes=order)[0] == fit(kind, place, "own", 4)[0] == order
        with mock.patch.object(classifier, "peek", return_value=None):  # as if the checkpoint were chosen later
            assert fit(kind, place, "own", 6) == (order, {"cat", "dog"})

    on_ranks(job, timeout=200)


def test_an_export_is_validated_on_what_its_run_has_held_out() -> None:
    data = PictureFolder("images.parquet", batch_size=8)
    made = trainer("auto", 1, max_steps=2, callbacks=[LastCheckpoint("run")])
    made.fit(tiny(), data)
    dopt("export run/last.ckpt model")
    tested = scores("-c vision/finetune --ckpt_path model --data.path images.parquet --trainer.accelerator cpu")
    assert tested["loss"] == pytest.approx(float(made.callback_metrics["val/loss"]), abs=1e-5)

    data = PictureFolder("images.parquet", batch_size=8)
    module = Finetune("local-dir:model")
    made = trainer("auto", 1, max_steps=1)
    made.fit(module, data)
    held_out = list(data.splits["val"])
    made.validate(module, data)
    assert list(data.splits["val"]) == held_out


@pytest.mark.parametrize(("rules", "is_marked"), [(1, True), (2, False), (None, False)])
def test_a_hosted_run_of_other_rules_is_marked_for_its_machines_and_its_export(rules, is_marked: bool) -> None:
    def machine(name: str, steps: int):
        module = tiny()
        made = trainer(SiteStrategy(Path("run").absolute(), name=name), 1, max_steps=steps)
        made.fit(module, PictureFolder("images.parquet", batch_size=8))
        return module

    facts = DividedData.shared_facts if rules is None else lambda _: {"lightning_dopt.data_rules": rules}
    with mock.patch.object(DividedData, "shared_facts", facts):
        machine("a", 1)
    assert (machine("b", 2).history.mark is not None) == is_marked
    export_checkpoint("run", "out")
    assert (division.NOTE in Path("out/README.md").read_text().lower()) == is_marked


def write_texts(names: list[str], rows: int) -> None:
    """Number the texts of all files in one sequence."""
    for number, name in enumerate(names):
        texts = [str(rows * number + k) for k in range(rows)]
        datasets.Dataset.from_dict({"text": texts, "label": [0, 1] * (rows // 2)}).to_parquet(f"set/{name}.parquet")


def texts(path: str = "set", **options) -> list[list[int]]:
    data = LabeledTexts(path, **options)
    splits = data._files, data._val_files
    return [[int(row.texts[0]) for file in own for _, row in data._records(file)] for own in splits]


def test_local_texts_have_splits_and_configurations() -> None:
    names = [f"data/{split}-00000-of-00001" for split in ("train", "validation", "unsupervised")]
    write_texts(names, 2)
    with pytest.warns(UserWarning, match=r"--data\.split train\+unsupervised"):
        assert texts() == texts("set/data/*") == [[0, 1], [2, 3]]
    assert texts(split="train+unsupervised") == [[0, 1, 4, 5], [2, 3]]
    configs = {"a": {"train": "data/t*"}, "b": {"train": "data/u*", "dev": "data/t*"}}
    Path("set/README.md").write_bytes(hub.card(configs))
    with pytest.raises(ValueError, match=r"--data\.config"):
        texts()
    assert texts(config="b") == [[4, 5], [0, 1]]


def test_a_slice_of_texts_spans_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("recipes.llm.finetune.shards.cached_assets_path", lambda *_: tmp_path)
    write_texts([f"train-{k}" for k in range(4)], 1500)
    assert texts(split="train[1100:4100]", val_split="train[-1:]") == [[*range(1100, 4100)], [5999]]


def test_a_test_of_a_run_takes_another_configuration() -> None:
    save_bert()
    write_texts(["train-00000-of-00001", "extra-00000-of-00001"], 8)
    options = "--model.name bert --data.path set --data.val_fraction 0.5 --trainer.accelerator cpu"
    dopt(f"fit -c llm/classify {options} --trainer.strategy auto --trainer.max_steps 1 --name a")
    configs = {"a": {"train": "train*", "test": "extra*"}, "b": {"train": "extra*", "test": "train*"}}
    Path("set/README.md").write_bytes(hub.card(configs))
    assert sum(map(sum, scores("runs/a set --data.config b")["confusion_matrix"])) == 8
