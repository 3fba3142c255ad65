"""A row is held out on all machines or on none, and a resumed run scores nothing that it has trained on."""

from __future__ import annotations

import json
from pathlib import Path
from unittest import mock

import pytest
import torch

from lightning_dopt import SiteStrategy
from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.export import KEY, export_checkpoint
from lightning_dopt.export.division import BY_COUNT
from recipes._common.data_sharing import PAD
from recipes._common.history import DividedData
from recipes.last_checkpoint import LastCheckpoint
from recipes.llm.classify import LabeledTexts, TextClassifier
from recipes.llm.finetune import CausalLM, TextData
from recipes.vision import holdout, network
from recipes.vision.finetune import Finetune
from recipes.vision.pictures import PictureFolder
from tests.support.classified_text import save_bert
from tests.support.image_folders import tiny
from tests.support.layouts import MODEL, image, write
from tests.support.tiny_lm import finetune, save_model
from tests.support.trainer_tools import on_ranks, trainer

pytestmark = pytest.mark.filterwarnings("ignore")
KINDS = ["chats", "answers", "texts", "images"]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def data_of(kind: str, path: str, numbers, **options) -> DividedData:
    """Add the rows with these numbers to a set. Those from 100 to 119 have a class each."""
    labels = {k: f"kind{k}" if 100 <= k < 120 else ("cat", "dog")[k % 2] for k in numbers}
    if kind == "images":
        for k, label in labels.items():
            write(f"{path}/{label}/{k}.png", image(k))
        return PictureFolder(path, **options)
    rows = {
        "chats": [{"prompt": f"q{k}", "completion": "a"} for k in labels],
        "answers": [{"prompt": f"q{k % 50}", "completion": f"a{k}"} for k in labels],
        "texts": [{"text": f"{k // 50} {k % 50}", "label": label} for k, label in labels.items()],
    }
    write(f"{path}/a.jsonl", rows[kind])
    return (LabeledTexts if kind == "texts" else TextData)(path, **options)


def rows_of(data: DividedData) -> list[set]:
    """Return the rows that are trained on, and those that are scored."""
    if isinstance(data, PictureFolder):
        return [{each.name for each in data.splits[use]} for use in ("train", "val")]
    return [set(split.examples.digests[split.indices].tolist()) for split in (data.train, data.val)]


def divided(data: DividedData, is_alone: bool) -> list[set]:
    data._is_alone = is_alone
    if isinstance(data, PictureFolder):
        data.splits = data._read("fit")[0].splits
    else:
        data.train, data.val = data._read(MODEL)
    return rows_of(data)


@pytest.mark.parametrize("kind", KINDS)
def test_no_machine_trains_on_a_row_that_another_one_scores(kind: str) -> None:
    parts = [range(300), range(249, 59, -1), *(range(start, start + 4) for start in range(0, 24, 4))]
    options = {} if kind == "images" else {"max_val": 12}
    machines = [divided(data_of(kind, f"m{k}", part, **options), is_alone=False) for k, part in enumerate(parts)]
    trained, scored = (set().union(*own) for own in zip(*machines, strict=True))
    assert machines[0][1]
    assert len(trained) > 200
    assert trained.isdisjoint(scored)


@pytest.mark.parametrize("kind", ["chats", "texts"])
def test_max_val_limits_only_what_is_scored(kind: str) -> None:
    few = data_of(kind, "set", range(200, 400), max_val=3)
    (train, val), (same, more) = divided(few, True), divided(data_of(kind, "set", range(200, 400)), True)
    assert (train, len(val), len(more)) == (same, 3, min(200 - len(train), 20))
    assert val < more
    assert f"held out but not scored: {200 - len(train) - 3} example(s)" in str(few._account)


@pytest.mark.parametrize("kind", ["chats", "images"])
def test_few_rows_are_validated_if_the_run_has_no_others(kind: str) -> None:
    for start in range(0, 24, 4):
        train, val = divided(data_of(kind, f"set{start}", range(start, start + 4)), is_alone=True)
        assert train
        assert val
        assert len(train | val) == 4


def fit(data: DividedData, steps: int, strategy="auto", devices: int = 1, **options):
    module = tiny() if isinstance(data, PictureFolder) else TextClassifier("bert")
    is_hosted = isinstance(strategy, SiteStrategy)
    callbacks = [] if is_hosted else [LastCheckpoint("run")]
    made = trainer(strategy, devices, max_steps=steps, callbacks=callbacks, **options)
    made.fit(module, data, ckpt_path=None if is_hosted else "last")
    return module


@pytest.mark.slow
def test_ranks_share_the_threshold() -> None:
    for rank, size in enumerate((100, 60)):
        data_of("images", f"set{rank}", range(size))

    def job(rank: int) -> list[set]:
        data = PictureFolder(f"set{rank}", val_fraction=(0.1, 0.3)[rank], seed=rank, batch_size=4)
        fit(data, 1, "ddp", 2)
        return rows_of(data)

    (train, val), (other_train, other_val) = on_ranks(job)
    assert (other_train <= train, other_val < val, len(other_val) > 10) == (True, True, True)


@pytest.mark.slow
def test_a_machine_that_joins_takes_the_threshold_of_the_run() -> None:
    first = data_of("images", "set", range(60), val_fraction=0.3)
    fit(first, 1, SiteStrategy(Path("run").absolute(), name="a"))
    later = PictureFolder("set", seed=1)
    with pytest.warns(UserWarning, match=r"the run's --data\.val_fraction 0\.3"):
        fit(later, 2, SiteStrategy(Path("run").absolute(), name="b"))
    assert rows_of(later) == rows_of(first)


@pytest.mark.slow
@pytest.mark.parametrize("is_hosted", [False, True])
@pytest.mark.parametrize("kind", ["texts", "images"])
def test_a_run_that_began_by_count_never_scores_what_it_has_trained_on(kind: str, is_hosted: bool) -> None:
    save_bert()
    numbers = range(120, 200)

    def run(steps: int, **options) -> tuple:
        data = data_of(kind, "set", numbers, val_fraction=0.2, batch_size=4, **options)
        strategy = SiteStrategy(Path("run").absolute(), name=f"m{steps}") if is_hosted else "auto"
        mark = fit(data, steps, strategy).history.mark
        return *rows_of(data), mark

    facts = DividedData.shared_facts
    with (
        mock.patch.object(TextData, "_by_threshold", TextData._by_count),
        mock.patch.object(holdout, "by_threshold", lambda *given, keeps_classes: holdout.by_count(*given)),
        mock.patch.object(DividedData, "shared_facts", lambda data: dict(list(facts(data).items())[:1])),
    ):
        before, _, _ = run(1, **({"max_val": 5} if kind == "texts" else {}))
    if not is_hosted:
        saved = torch.load("run/last.ckpt")
        for entry in (BY_COUNT, "counted_max_val", "samples"):
            saved["LabeledTexts" if kind == "texts" else "PictureFolder"].pop(entry, None)
        torch.save(saved, "run/last.ckpt")
    new = data_of(kind, "set", numbers, val_fraction=0.2)
    trainer("auto", 1, max_steps=1).fit(tiny() if kind == "images" else TextClassifier("bert"), new)
    new_train, new_val = rows_of(new)
    assert not new_val.isdisjoint(before)
    for steps, max_val in ((2, 5), (3, 5 if is_hosted else 500)):
        train, val, mark = run(steps, **({"max_val": max_val} if kind == "texts" else {}))
        assert (train, mark, bool(val)) == (new_train, None, True)
        assert val.isdisjoint(before)


@pytest.mark.slow
def test_an_export_of_a_run_that_counted_images_is_tested_on_what_it_has_held_out() -> None:
    numbers = range(120, 200)  # more than a fifth lies below the threshold

    def tested(checkpoint: str) -> int:
        export_checkpoint(checkpoint, "model", overwrite=True)
        data = data_of("images", "set", numbers, val_fraction=0.2)
        trainer("auto", 1).test(Finetune("local-dir:model"), data)
        return len(data.splits["test"])

    data = data_of("images", "set", numbers, val_fraction=0.2)
    fit(data, 1)
    by_threshold = len(rows_of(data)[1])
    assert tested("run/last.ckpt") == by_threshold
    saved = torch.load("run/last.ckpt")
    del saved[KEY]["card"][BY_COUNT], saved[type(data).__name__][BY_COUNT]
    torch.save(saved, "run/last.ckpt")
    unseen = tested("run/last.ckpt")
    fit(data, 2)
    assert tested("run/last.ckpt") == unseen == len(rows_of(data)[1]) < by_threshold


@pytest.mark.slow
@pytest.mark.parametrize("is_hosted", [False, True])
@pytest.mark.parametrize("kind", ["texts", "images"])
def test_a_fit_from_an_export_that_counted_scores_none_of_its_training_rows(kind: str, is_hosted: bool) -> None:
    save_bert()
    numbers = range(120, 200) if kind == "images" else range(280, 360)
    data = data_of(kind, "set", numbers, val_fraction=0.2)
    with (
        mock.patch.object(TextData, "_by_threshold", TextData._by_count),
        mock.patch.object(holdout, "by_threshold", lambda *given, keeps_classes: holdout.by_count(*given)),
        mock.patch.object(PictureFolder, "rule_for_export", return_value={}),
    ):
        fit(data, 1)
    before, _ = rows_of(data)
    export_checkpoint("run/last.ckpt", "old")
    write("old/README.md", "# My model")

    def scored(name: str, machine: str) -> set:
        data = data_of(kind, "set", numbers, val_fraction=0.2)
        strategy = SiteStrategy(Path("hosted").absolute(), name=machine) if is_hosted else "auto"
        made = trainer(strategy, 1, max_steps=len(machine), callbacks=[] if is_hosted else [LastCheckpoint(machine)])
        made.fit(Finetune(f"local-dir:{name}") if kind == "images" else TextClassifier(name), data)
        return rows_of(data)[1]

    val = scored("old", "a")
    assert val
    assert val.isdisjoint(before)
    export_checkpoint("hosted" if is_hosted else "a/last.ckpt", "new")
    if kind == "images":
        assert network.began_by_count("local-dir:new")
        config = json.loads(Path("old/config.json").read_bytes())
        if is_hosted:  # the run knows what a newcomer's copy no longer says
            write("old/config.json", json.dumps(config | {BY_COUNT: False}))
    assert scored("old" if is_hosted else "new", "bb") == val


@pytest.mark.slow
def test_a_private_model_is_tested_only_on_what_its_run_has_held_out() -> None:
    write("set/a.jsonl", [{"prompt": f"Say {k}.", "completion": f"{k}"} for k in range(100)])
    llama = save_model(Path("llama"))
    callbacks = [DifferentialPrivacy(at_once=1), LastCheckpoint("run")]
    module = finetune(llama, "set", "slow_link", model={"lora": 1}, callbacks=callbacks, max_steps=1)
    train, val = rows_of(module.trainer.datamodule)
    export_checkpoint("run/last.ckpt", "model", merge=True)

    def tested(name: str, checkpoint: str | None = None, **options) -> set:
        data = TextData("set")
        trainer("auto", 1).test(CausalLM(name, samples=0, **options), data, ckpt_path=checkpoint)
        return set(data.test.examples.digests[data.test.indices].tolist())

    assert not val.isdisjoint(tested(llama))
    assert tested(llama).isdisjoint(train)
    assert tested("model") == tested(llama, "run/last.ckpt", lora=1) == val


@pytest.mark.slow
def test_an_export_leaves_a_file_of_the_user_with_held_out_rows_alone() -> None:
    save_bert()
    fit(data_of("texts", "set", range(20)), 1)
    write("model/held_out.json", "[]")
    for overwrite in (False, True):
        export_checkpoint("run/last.ckpt", "model", overwrite=overwrite)
    assert Path("model/held_out.json").read_text() == "[]"


@pytest.mark.parametrize("is_alone", [True, False])
@pytest.mark.parametrize("kind", ["chats", "answers", "texts"])
def test_no_run_scores_a_text_that_a_run_by_count_trains_on(kind: str, is_alone: bool) -> None:
    for start in range(0, 400, 80):
        numbers = range(start, start + 80)
        with mock.patch.object(TextData, "_by_threshold", TextData._by_count):
            before, _ = divided(data_of(kind, "set", numbers, val_fraction=0.2), True)
        _, val = divided(data_of(kind, "set", numbers, val_fraction=0.2), is_alone)
        assert val
        assert val.isdisjoint(before)


@pytest.mark.slow
def test_a_private_run_scores_no_row_that_another_run_trains_on() -> None:
    llama = save_model(Path("llama"))
    write("set/a.jsonl", [{"prompt": f"Say {k}.", "completion": f"{k}"} for k in range(600, 700)])
    before, _ = rows_of(finetune(llama, "set", max_steps=1).trainer.datamodule)
    callbacks = [DifferentialPrivacy(at_once=1)]
    data = finetune(llama, "set", "slow_link", model={"lora": 1}, callbacks=callbacks, max_steps=1).trainer.datamodule
    read = [index for index in data.val_dataloader().sampler if index != PAD]
    scored = set(data.val.examples.digests[data.val.indices[read]].tolist())
    assert (len(data.train), len(data.val)) == (90, 10)  # other ranks are told these
    assert scored == rows_of(data)[1] - before != rows_of(data)[1]


@pytest.mark.parametrize(
    ("entries", "has_counted"), [({}, False), ({"lightning_dopt.format": 9}, True), ({BY_COUNT: False}, False)]
)
def test_the_configuration_of_a_timm_model_tells_its_rule_also_on_the_hub(entries: dict, has_counted: bool) -> None:
    write("model/config.json", json.dumps(entries))
    write("model/README.md", "# My model" if has_counted else "For lightning_dopt")
    with mock.patch.object(network, "hf_hub_download", return_value="model/config.json"):
        assert network.began_by_count("local-dir:model") == network.began_by_count("hf-hub:me/model") == has_counted


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["texts", "images"])
def test_a_run_that_counted_continues_on_other_data_only_if_that_is_allowed(kind: str, monkeypatch) -> None:
    save_bert()
    data = data_of(kind, "set", range(20))
    fit(data, 1)
    saved = torch.load("run/last.ckpt")
    for entry in (BY_COUNT, "counted_max_val", "samples"):
        saved[type(data).__name__].pop(entry, None)
    torch.save(saved, "run/last.ckpt")
    with pytest.raises(ValueError, match=r"other training.*allow_changes"):
        fit(data_of(kind, "other", range(20, 60)), 2)
    monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")
    assert fit(data_of(kind, "other", range(20, 60)), 2).history.mark == []


@pytest.mark.slow
@pytest.mark.parametrize("has_split", [False, True])
def test_a_run_continues_with_added_images_and_with_others_only_if_that_is_allowed(
    has_split: bool, monkeypatch
) -> None:
    path = "set/train" if has_split else "set"
    if has_split:
        data_of("images", "set/val", range(200, 204))
    data_of("images", path, range(40))
    fit(PictureFolder("set", batch_size=4), 1)
    data_of("images", path, range(40, 80))
    with pytest.raises(ValueError, match="other training images, which has finished"):
        fit(PictureFolder("set", batch_size=4), 1)
    data = PictureFolder("set", batch_size=4)
    with pytest.warns(UserWarning, match="the epoch begins again"):
        assert fit(data, 2).history.mark is None
    Path(data.splits["train"][0].file).unlink()
    data_of("images", path, range(80, 99))
    with pytest.raises(ValueError, match=r"other training images.*allow_changes"):
        fit(PictureFolder("set", batch_size=4), 3)
    monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")
    assert fit(PictureFolder("set", batch_size=4), 3).history.mark == (None if has_split else [])


@pytest.mark.slow
def test_the_short_epochs_of_a_trial_are_not_taken_for_whole_ones() -> None:
    def steps(run: str, epochs: int, **options) -> int:
        made = trainer("auto", 1, max_epochs=epochs, callbacks=[LastCheckpoint(run)], **options)
        made.fit(tiny(), data_of("images", "set", range(16), val_fraction=0.0, batch_size=4), ckpt_path="last")
        return made.global_step

    assert steps("trial", 1, limit_train_batches=2) == 2
    for epochs in (1, 2):
        with pytest.raises(ValueError, match=r"--trainer\.limit_train_batches 2") as refusal:
            steps("trial", epochs)
        assert ("allow_changes" in str(refusal.value)) == (epochs == 2)
    assert steps("trial", 2, limit_train_batches=2) == 4
    assert (steps("whole", 1, limit_train_batches=50), steps("whole", 2)) == (4, 8)


@pytest.mark.slow
@pytest.mark.parametrize(("own", "is_refused"), [((0, 1), True), ((1, 2), False)])
def test_a_shard_that_no_node_has_is_missing(own: tuple, is_refused: bool) -> None:
    for node, numbers in enumerate([(0,), own]):
        for k in numbers:
            rows = [{"image": image(2 * k + j), "label": label} for j, label in enumerate(("cat", "dog"))]
            write(f"set{node}/train-0000{k}-of-00003.parquet", rows)

    def job(rank: int) -> str:
        data = PictureFolder(f"set{rank}", val_fraction=0.0, batch_size=2, cache=f"cache{rank}")
        with mock.patch("lightning.pytorch.Trainer.num_nodes", property(lambda _: 2)):
            try:
                fit(data, 1, "ddp", 2)
            except ValueError as error:
                return str(error)
        return ""

    assert ["1 shard(s) are missing: train-00002" in said for said in on_ranks(job)] == [is_refused] * 2
