"""``llm/classify``: labels however they are stored, sites with different classes, metrics, and the export in a pipeline."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.llm.classify import LabeledTexts, TextClassifier
from lightning_dopt.recipes.llm.classify.records import Labeled, LabeledColumns
from lightning_dopt.recipes.llm.finetune import rows

import lightning_dopt as dopt
from lightning_dopt.export import export_checkpoint
from tests.support.classified_text import WORDS, save_bert, save_rows
from tests.support.tiny_lm import CausalLM, save_model, transformers
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def classify(name, path, strategy="auto", devices=1, model=(), data=(), **options) -> TextClassifier:
    module = TextClassifier(name, **{"lr": 0.02, **dict(model)})
    made = trainer(strategy, devices, callbacks=[LastCheckpoint("saves")], **{"max_epochs": 1, **options})
    made.fit(module, LabeledTexts(path, **{"batch_size": 4, **dict(data)}), ckpt_path="last")
    return module


def by_pipeline(table: list[dict], source: str = "saves/last.ckpt") -> dict[str, float]:
    """The metrics of the export, one row at a time and by scikit-learn."""
    from sklearn.metrics import accuracy_score, f1_score

    export_checkpoint(source, "out", overwrite=True)
    pipeline = transformers.pipeline("text-classification", "out", device="cpu", top_k=None)
    scores = pipeline([{key: row[key] for key in row if key != "label"} for row in table])
    labels, best = [row["label"] for row in table], [each[0]["label"] for each in scores]
    right = [one["score"] for each, label in zip(scores, labels, strict=True) for one in each if one["label"] == label]
    loss = -torch.tensor(right).log().mean().item()
    return {
        "val/loss": loss,
        "val/acc": accuracy_score(labels, best),
        "val/f1": f1_score(labels, best, average="macro"),
    }


def logged(module: TextClassifier) -> dict[str, float]:
    return {name: float(value) for name, value in module.trainer.callback_metrics.items() if name.startswith("val/")}


def read(name: str, content: str | None = None, columns=None) -> list[Labeled]:
    if content is not None:
        Path(name).write_text(content)
    return [record for _, record in rows.records(Path(name), LabeledColumns(columns), None)]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", 'id,Text,Label\n7,"Good, too",1\n8,Bad,0\n'),
        ("a.csv", "Reviews\nsentiment;review\n1.0;Good, too\n0,0; Bad \n"),
        ("a.csv", 'text,label\n"Good, too",1.000000000000000000e+00\nBad,0E+00\n'),
        ("a.csv", 'text,label\n"Good, too",\uff11\nBad,0.000000\n'),
        ("a.txt", "sentence\tlabel\nGood, too\t1\nBad\t0\n"),
        ("a.jsonl", '{"text": "Good, too", "label": 1.0}\n{}\n{"text": "Bad", "label": ["0"]}'),
        ("a.json", '{"data": [{"text": "Good, too", "label": 5, "label_text": "1"}, {"text": "Bad", "class": 0}]}'),
    ],
)
def test_the_same_rows_however_they_are_stored(name: str, content: str) -> None:
    assert read(name, content) == [Labeled(("Good, too",), "1"), Labeled(("Bad",), "0")]


@pytest.mark.slow
def test_pairs_and_the_names_of_numbered_classes() -> None:
    import datasets

    table = datasets.Dataset.from_dict({"premise": ["a", "c"], "hypothesis": ["b", "d"], "label": [1, -1]})
    table.cast_column("label", datasets.ClassLabel(names=["no", "yes"])).to_parquet("a.parquet")
    assert read("a.parquet") == [Labeled(("a", "b"), "yes"), Labeled(("c", "d"), "")]
    assert read("a.csv", "x,y,z\na,b,c\n", ["y", "x", "z"]) == [Labeled(("b", "a"), "c")]


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ('{"text": "a", "label": ["x", "y"]}', "has several labels"),
        ('{"text": "a", "stars": 1}', "the columns are 'text', 'stars'; expected 'text' and 'label'"),
        ('"a"', "a row must be an object"),
    ],
)
def test_an_error_names_file_place_and_cause(content: str, said: str) -> None:
    with pytest.raises(ValueError, match=rf"^a.jsonl, line 1: .*{re.escape(said)}"):
        read("a.jsonl", content)


@pytest.mark.slow
def test_classes_that_cannot_be_meant_are_refused() -> None:
    model = TextClassifier.without_weights(save_bert())

    def agree(trained: set[str], validated: set[str], given: list[str] | None) -> list[str]:
        for file, labels in (("train.jsonl", trained), ("val.jsonl", validated or trained)):
            table = [{"text": f"{k} {label} {file}", "label": label} for label in labels for k in range(2)]
            Path(file).write_text("\n".join(map(json.dumps, table)))
        data = LabeledTexts("train.jsonl", val_path="val.jsonl", classes=given)
        data.preview(model)
        return data.classes

    assert agree({"10", "9", "-1", "-2"}, {"9"}, None) == ["-2", "-1", "9", "10"]
    assert agree({"b"}, set(), ["b", "a"]) == ["b", "a"]
    cases = {
        "spelled 'A' and 'a'": ({"a", "b"}, {"A"}, None),
        "spelled 'a' and 'a.'": ({"a", "a.", "b"}, set(), None),
        "spelled 'a' and '\uff41'": ({"a", "\uff41", "b"}, set(), None),
        "'c', which training lacks": ({"a", "b"}, {"c"}, None),
        "only one class": ({"a"}, set(), None),
        "does not list 'c'": ({"a", "c"}, set(), ["a", "b"]),
    }
    for said, arguments in cases.items():
        with pytest.raises(ValueError, match=said):
            agree(*arguments)


@pytest.mark.slow
def test_a_column_of_rare_labels_is_used_and_counted() -> None:
    Path("a.csv").write_text("text,label\n" + "".join(f"item {k},code{k}\n" for k in range(30)))
    model = TextClassifier.without_weights(save_bert())
    assert "30 classes; 30 with one example" in LabeledTexts("a.csv").preview(model)
    assert "code29" in LabeledTexts("a.csv", columns=["text", "label"]).preview(model)


@pytest.mark.slow
def test_the_preview_counts_classes_and_keeps_a_rare_one_for_training() -> None:
    table = [*save_rows("a.jsonl", ["cat", "dog"]), {"text": "moo " * 20, "label": "cow"}, {"text": "1", "label": ""}]
    Path("a.jsonl").write_text("\n".join(map(json.dumps, table)))
    model = TextClassifier.without_weights(save_bert())
    assert "1 with one example: 'cow'" in LabeledTexts("a.jsonl").preview(model)
    assert "\ncow " not in LabeledTexts("a.jsonl", ignore_labels=["cow"]).preview(model)
    report = LabeledTexts("a.jsonl", val_fraction=0.9, classes=["cat", "cow", "dog"]).preview(model)
    assert re.search(r"\ncow +1 +0\n", report)
    assert "1 row(s) are cut after 16 tokens" in report
    assert "1 row(s) without a label are left out; the first is at a.jsonl, line 34" in report
    with pytest.raises(ValueError, match="use -c llm/classify"):
        CausalLM("bert")


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "lora", "pairs"), [("bert", 0, False), ("bert", 2, True), ("gpt2", 2, False)])
def test_the_export_in_a_pipeline_has_the_logged_metrics(kind: str, lora: int, pairs: bool) -> None:
    name = save_bert() if kind == "bert" else save_model(Path(kind), kind)
    save_rows("a.jsonl", WORDS, pairs=pairs)
    val, data = save_rows("b.jsonl", WORDS, range(20, 25), pairs)[:-4], {"val_path": "b.jsonl"}
    Path("b.jsonl").write_text("\n".join(map(json.dumps, val)))
    first = logged(classify(name, "a.jsonl", model={"lora": lora}, data=data, max_steps=2))
    assert first == pytest.approx(by_pipeline(val), rel=1e-4)
    module = classify(name, "a.jsonl", model={"lora": lora}, data=data, max_epochs=4)
    assert logged(module) == pytest.approx(by_pipeline(val), rel=1e-3, abs=1e-5)
    assert logged(module)["val/loss"] < first["val/loss"] - 0.2
    assert all(p.requires_grad for p in module.parameters()) == (not lora)

    save_rows("two.jsonl", ["cow", "dog"], pairs=pairs)
    again = TextClassifier(name, lora=lora)
    trainer("auto", 1).validate(again, LabeledTexts("two.jsonl"), ckpt_path="saves/last.ckpt", verbose=False)
    assert (again.label_names, flat(again).tolist()) == (list(WORDS), flat(module).tolist())
    with pytest.raises(ValueError, match="comes from a run with other training examples"):
        classify(name, "two.jsonl", model={"lora": lora})
    Path("elk.jsonl").write_text(Path("two.jsonl").read_text().replace('"cow"', '"elk"'))
    with pytest.raises(ValueError, match="comes from a run with the classes"):
        classify(name, "elk.jsonl", model={"lora": lora})


@pytest.mark.slow
def test_a_trained_head_stays_only_for_its_own_classes() -> None:
    name = save_bert(kind="BertForSequenceClassification", id2label={0: "cat", 1: "dog"})
    head = transformers.AutoModelForSequenceClassification.from_pretrained(name).classifier.weight
    for classes, stays in ((["cat", "dog"], True), (["dog", "cat"], False)):
        module = TextClassifier(name)
        module._build(classes)
        assert torch.equal(module.model.classifier.weight, head) == stays


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "lora"), [("slow_link", 0), ("sharded", 2)])
def test_ranks_with_different_classes(strategy: str, lora: int) -> None:
    if strategy == "sharded":
        pytest.importorskip("torch", "2.6")
    save_bert()
    val = []
    for rank, classes in enumerate((["dog", "cat"], ["cow"])):
        save_rows(f"{rank}.jsonl", classes)
        val += save_rows(f"val{rank}.jsonl", classes, range(20, 23))

    def job(rank):
        module = classify(
            "bert", f"{rank}.jsonl", strategy, 2, {"lora": lora}, {"val_path": f"val{rank}.jsonl"}, max_epochs=5
        )
        return module.label_names, logged(module)

    for names, metrics in on_ranks(job):
        assert (names, metrics) == (list(WORDS), pytest.approx(by_pipeline(val), rel=1e-3, abs=1e-5))
        assert metrics["val/acc"] > 0.7


@pytest.mark.slow
def test_sites_of_a_bucket_agree_on_the_classes() -> None:
    save_bert()
    val = save_rows("a.jsonl", ["cat", "dog"])
    save_rows("b.jsonl", ["cow", "dog"])

    def site(name: str, **data):
        strategy = dopt.SiteStrategy(str(Path("run").absolute()), name=name)
        return classify("bert", f"{name}.jsonl", strategy, model={"lora": 2}, data=data, max_steps=4)

    def job(rank):
        metrics = logged(site("a", val_path="val.jsonl"))
        Path("saves").rename("other")
        with pytest.raises(ValueError, match=r"--data\.classes"):
            site("b")
        return metrics

    Path("val.jsonl").write_text(Path("a.jsonl").read_text())
    assert on_ranks(job, 1)[0] == pytest.approx(by_pipeline(val, "run"), rel=1e-3)
