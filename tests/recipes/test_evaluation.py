"""``dopt test`` and ``dopt predict`` on checkpoints, runs and exports."""

import csv
import math
import shutil
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes.vision.pictures import PictureFolder
from sklearn import metrics

from tests.support.classified_text import WORDS, save_bert, save_rows
from tests.support.image_folders import tiny
from tests.support.recipe_jobs import checkpoint, dopt, job, predictions, refusal, save_photos, scores
from tests.support.tiny_lm import save_chats, save_model, transformers
from tests.support.trainer_tools import on_ranks, trainer

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "data"), [("vision/finetune", "photos/test"), ("llm/classify", "texts/test.jsonl")])
def test_the_scores_of_a_classifier_are_those_of_its_predictions(recipe, data, capsys):
    options = f"{job(recipe)} --data.classes [dog,cat,cow]"
    dopt(f"fit {options} --trainer.max_epochs 3 --model.lr 0.005")
    dopt("export runs/a out")
    rows = predictions(f"out {data}")
    assert len(rows) == 15
    labels = [row.get("label") or Path(row["file"]).parent.name for row in rows]
    predicted = [row["prediction"] for row in rows]
    losses = [-math.log(row[f"probability_{label}"]) for row, label in zip(rows, labels, strict=True)]
    order = ["dog", "cat", "cow"]
    for source in (f"out {data}", "runs/a", options, f"{options} --ckpt_path out"):
        found = scores(source)
        assert found["loss"] == pytest.approx(sum(losses) / 15, abs=1e-3)
        assert found["acc"] == pytest.approx(metrics.accuracy_score(labels, predicted))
        assert found["confusion_matrix"] == metrics.confusion_matrix(labels, predicted, labels=order).tolist()
        f1 = metrics.f1_score(labels, predicted, labels=order, average=None)
        assert [found["classes"][name]["f1"] for name in order] == pytest.approx(f1)
    assert "Confusion matrix" in capsys.readouterr().out
    for source in (f"runs/a/checkpoints/last.ckpt {data}", f"{options} --data.path {data}"):
        assert predictions(source) == [pytest.approx(row, abs=1e-5) for row in rows]
    assert "pass the --name of a run (a)" in refusal(f"test {options} --name b", capsys)

    # Data with only one of the classes must not get a new head.
    if recipe == "vision/finetune":
        shutil.copytree("photos/test/cat", "cats/cat")
        Path("cats/cat/0_cut.png").write_bytes(b"\x89PNG")
        assert [row["prediction"] for row in predictions("out cats")] == [predicted[0], None, *predicted[1:5]]
    else:
        save_rows("cats", ["cat"], range(20, 25))
    assert scores("out cats")["loss"] == pytest.approx(sum(losses[:5]) / 5, abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_a_language_model_is_tested_and_answers_prompts(kind):
    options = f"{job('llm/finetune')} --model.name {save_model(Path(kind), kind)}"
    save_chats(Path("new.jsonl"), range(8, 13))
    dopt(f"fit {options} --data.val_path new.jsonl --trainer.max_steps 6 --model.lr 0.05")
    dopt("export runs/a adapter")
    validated = checkpoint()["lightning_dopt.export"]["card"]["metrics"]["6"]["val/loss"]
    for source in ("runs/a", "adapter new.jsonl", f"{options} --data.test_path new.jsonl"):
        assert scores(source)["loss"] == pytest.approx(validated, abs=1e-4)

    dopt("export adapter whole --merge")
    model = transformers.AutoModelForCausalLM.from_pretrained("whole")
    tokenizer = transformers.AutoTokenizer.from_pretrained("whole")
    prompts = [f"Say {k}." for k in range(8, 13)]
    expected = []
    for prompt in prompts:
        chat = [{"role": "user", "content": prompt}]
        ids = tokenizer.encode(tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True))
        answer = model.generate(torch.tensor([ids]), max_new_tokens=4)[0, len(ids) :]
        expected.append(tokenizer.decode(answer, skip_special_tokens=True))
    Path("lines.txt").write_text("\n".join(prompts))
    for source in ("adapter new.jsonl", f"{options} --data.path lines.txt"):
        assert [row["prediction"] for row in predictions(f"{source} --max_new_tokens 4")] == expected


@pytest.mark.slow
def test_text_stays_text_in_a_spreadsheet():
    save_bert(kind="BertForSequenceClassification", id2label={0: "=a", 1: "=b"})
    guarded = ["=1+1", "+49 30", "- item", "@name", "007", "1E5", "3-4", "12345678901234567"]
    plain = ['Größe, "XL"\nnext', "-1", "12", ""]
    with open("in.csv", "w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([["text", "prediction"], *([text, "old"] for text in guarded + plain)])
    dopt("predict bert in.csv")
    assert Path("predictions.csv").read_bytes().startswith(b"\xef\xbb\xbf")
    with open("predictions.csv", newline="", encoding="utf-8-sig") as file:
        rows = list(csv.DictReader(file))
    assert [row["text"] for row in rows] == [f"'{text}" for text in guarded] + plain
    assert [row["prediction"][:2] for row in rows] == ["'="] * 11 + [""]
    assert {row["input_prediction"] for row in rows} == {"old"}
    assert [row["text"] for row in predictions("bert in.csv")] == guarded + plain


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("test", "needs a model"),
        ("test brt a.jsonl", "did you mean bert?"),
        ("predict bert", "needs a file or a folder"),
        ("test bert a.jsonl", "does not know the class 'cow'"),
        ("predict bert a.jsonl -o a.jsonl", "already exists"),
        ("predict bert a.jsonl -o a.jsonl --overwrite", "is the input"),
        ("predict bert a.jsonl -o a.xlsx", "ends in .csv or .jsonl"),
        ("test -c vision/mlp --trainer.devices 1 --trainer.strategy auto", "test_step"),
    ],
)
def test_mistakes_get_one_line(line, said, capsys):
    save_bert(kind="BertForSequenceClassification", id2label={0: "cat", 1: "dog"})
    save_rows("a.jsonl", WORDS)
    assert said in refusal(line, capsys)


@pytest.mark.slow
def test_two_ranks_count_each_example_once():
    save_photos()

    def report(strategy, devices):
        module = tiny()
        trainer(strategy, devices).test(module, PictureFolder("photos", batch_size=4))
        return module.test_report

    first, second = on_ranks(lambda _: report("slow_link", 2))
    alone = report("auto", 1)
    assert first["confusion_matrix"] == second["confusion_matrix"] == alone["confusion_matrix"]
    assert first["loss"] == pytest.approx(alone["loss"], abs=1e-5)
