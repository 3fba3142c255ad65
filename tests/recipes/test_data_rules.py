"""New runs draw the shares of ranks and keep the numbers of classes. Stored runs keep the rules that they began with."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest
from lightning.pytorch import Callback

from lightning_dopt import SiteStrategy
from recipes._earlier import runs
from recipes.last_checkpoint import LastCheckpoint
from recipes.llm.classify import LabeledTexts, TextClassifier
from recipes.vision.pictures import PictureFolder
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


def fit(kind: str, place: str, run: str, steps: int, began_earlier: bool = False, **options) -> tuple[list, set]:
    """Return the classes, and those that this rank has trained on. A machine at a bucket has no checkpoint."""
    options |= {"batch_size": 8, "val_fraction": 0.0}
    if kind == "images":
        module, data = tiny(), PictureFolder("images.parquet", **options)
    else:
        module, data = TextClassifier("bert"), LabeledTexts("texts.parquet", **options)
    data.began_earlier = began_earlier
    seen = Seen()
    if place == "bucket":
        trainer(SiteStrategy(Path(run).absolute(), name="a"), max_steps=steps, callbacks=[seen]).fit(module, data)
    else:
        trainer(place, max_steps=steps, callbacks=[seen, LastCheckpoint(run)]).fit(module, data, ckpt_path="last")
    return module.label_names, seen.labels


@pytest.mark.parametrize("place", ["ddp", "sharded", "bucket"])
@pytest.mark.parametrize("kind", ["images", "texts"])
def test_ranks_see_all_classes_unless_their_run_began_earlier(kind: str, place: str) -> None:
    save_bert()

    def job(rank: int) -> None:
        assert fit(kind, place, "new", 2) == fit(kind, place, "new", 4) == (["dog", "cat"], {"cat", "dog"})
        expected = ["cat", "dog"], {("cat", "dog")[rank]}
        assert fit(kind, place, "old", 2, began_earlier=True) == fit(kind, place, "old", 4) == expected
        with mock.patch.object(runs, "_lacks_mark", return_value=None):  # as if the checkpoint were chosen later
            assert fit(kind, place, "old", 6, classes=["cat", "dog"]) == expected

    on_ranks(job, timeout=200)


@pytest.mark.parametrize("began_earlier", [False, True])
def test_an_export_is_validated_on_what_its_run_has_held_out(began_earlier: bool) -> None:
    data = PictureFolder("images.parquet", batch_size=8)
    data.began_earlier = began_earlier
    made = trainer("auto", 1, max_steps=2, callbacks=[LastCheckpoint("run")])
    made.fit(tiny(), data)
    dopt("export run/last.ckpt model")
    tested = scores("-c vision/finetune --ckpt_path model --data.path images.parquet --trainer.accelerator cpu")
    assert tested["loss"] == pytest.approx(float(made.callback_metrics["val/loss"]), abs=1e-5)
