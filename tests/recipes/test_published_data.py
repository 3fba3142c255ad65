"""Data and models in the forms in which they are published: each is read right, or the run says what it has done."""

from __future__ import annotations

import csv
import json
import random
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes._common.given_classes import spelled
from lightning_dopt.recipes._common.labels import doubts, doubts_about_scores
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.llm.classify import LabeledTexts, TextClassifier, network
from lightning_dopt.recipes.llm.finetune import files
from lightning_dopt.recipes.llm.finetune.chats import ChatTokens
from lightning_dopt.recipes.llm.finetune.pretrained import Tokenization
from lightning_dopt.recipes.llm.finetune.records import Chat
from lightning_dopt.recipes.llm.pretrain import Pretraining

from lightning_dopt.cli.data import data as dopt_data
from lightning_dopt.export import export_checkpoint
from lightning_dopt.files import FileError, read_text
from tests.support.layouts import advised
from tests.support.tiny_lm import TextData, finetune, logits, save_model, tokenizer, transformers
from tests.support.trainer_tools import trainer

pytestmark = pytest.mark.filterwarnings("ignore")
MODEL = Tokenization("tiny", tokenizer())


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(name: str, content: str) -> str:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(content, encoding="utf-8")
    return name


def texts(name: str, documents) -> str:
    return write(name, "".join(json.dumps({"text": text}) + "\n" for text in documents))


def labeled(*labels: str) -> str:
    return write("rows.tsv", "text\tlabel\n" + "".join(f"row {k}\t{label}\n" for k, label in enumerate(labels * 4)))


def rows(path: str, **options) -> list[tuple[str, ...]]:
    data = LabeledTexts(path, **options)
    return [(*row.texts, row.label) for file in data._files for _, row in data._records(file)]


def classes(path: str, **options) -> list[str]:
    data = LabeledTexts(path, **options)
    data.preview(MODEL)
    return data.classes


# ---------------------------------------------------------------------- tables


@pytest.mark.parametrize("delimiter", "\t|")
@pytest.mark.parametrize(
    "cells", [['" opens', "plain"], ['" opens', '5" disk'], ['"Whole"', '"No," he said', '5" disk']]
)
@pytest.mark.filterwarnings("error:.*a quote")
def test_quotes_are_text_in_a_table_without_quoting(cells, delimiter) -> None:
    lines = "".join(f"{cell}{delimiter}a\n" for cell in cells)
    expected = [(cell, "a") for cell in cells]
    assert rows(write("a.tsv", f"text{delimiter}label\n{lines}")) == expected
    assert rows(write("Collection", lines), columns=[0, 1]) == expected


@pytest.mark.parametrize("text", ['"No," he said', "two\nlines", "a\ttab", "if x:\n\treturn"])
def test_a_table_with_tabs_and_quoting_keeps_it(text) -> None:
    with open("a.tsv", "w", newline="") as file:
        csv.writer(file, "excel-tab").writerows([["label", "text"], ["a", text], ["b", "plain"]])
    assert rows("a.tsv") == [(text, "a"), ("plain", "b")]


@pytest.mark.parametrize("between", ["", "\n", "plain\ta\n"])
def test_a_table_with_tabs_that_can_be_read_with_and_without_quoting_is_refused(between) -> None:
    with pytest.raises(ValueError, match=r"line 2: a quote is closed only in a later line.*JSONL"):
        rows(write("a.tsv", f'text\tlabel\n" opens\ta\n{between}closes "\tb\n'))


def test_quotes_that_join_rows_of_a_csv_file_are_refused() -> None:
    with pytest.raises(ValueError, match="line 2: quotes join 4 lines"):
        rows(write("a.csv", 'text,label\n"a,0\nb,1\nc,0\nd",1\n'))


@pytest.mark.parametrize("header", ["", "0,1,2\n", "label,title,text\n"])
def test_columns_by_position(header) -> None:
    write("a.csv", header + '"2","0","one; two"\n"1","b","three, four"\n')
    assert rows("a.csv", columns=[2, 0]) == [("one; two", "2"), ("three, four", "1")]
    with pytest.raises(ValueError, match="position 3, but the columns are 0 to 2"):
        rows("a.csv", columns=[3, 0])


def test_zstandard_in_several_frames_and_cut_off() -> None:
    import pyarrow

    content = b"".join(pyarrow.compress(part, "zstd", asbytes=True) for part in (b"text,label\na,b\n", b"c,d\n"))
    Path("a.csv.zst").write_bytes(content)
    assert rows("a.csv.zst") == [("a", "b"), ("c", "d")]
    Path("a.csv.zst").write_bytes(content[:-2])
    with pytest.raises(FileError, match="cannot be read"):
        read_text("a.csv.zst")


# ---------------------------------------------------------------------- labels


def test_what_is_no_class() -> None:
    with pytest.warns(UserWarning, match=r"4 row\(s\) with the label nan are left out"):
        assert classes(labeled("0.0", "1.0", "nan"), cache="tokens") == ["0", "1"]
    assert classes("rows.tsv", cache="tokens", classes=[0, 1, "nan"]) == ["0", "1", "nan"]
    assert classes(labeled("['a']", "\u00e9", "e\u0301", "[]")) == ["a", "\u00e9"]
    for several in ("['a', 'b']", "[0 1 0]", '["a","b"]'):
        with pytest.raises(ValueError, match="has several labels"):
            classes(labeled(several))
    write("a.jsonl", '{"text": "a", "label": 0, "label_text": "x"}\n{"text": "b", "label": 1}\n')
    with pytest.raises(ValueError, match=r'--data\.columns .\["text","label"\]'):
        classes("a.jsonl")


@pytest.mark.parametrize("labels", ["0 1 2 -1", "a b NA", "1 2 3.8", "a b a;b"])
def test_a_doubtful_class_is_refused_until_the_classes_are_listed(labels) -> None:
    with pytest.raises(ValueError, match=f"label.s. '{labels.split()[-1]}' ") as refusal:
        classes(labeled(*labels.split()))
    assert sorted(classes("rows.tsv", **advised(refusal.value, -1))) == sorted(labels.split())


def test_classes_with_names_and_with_numbers_are_refused() -> None:
    with pytest.raises(ValueError, match=r"'neg', 'pos' .*--data\.classes"):
        classes(labeled("0", "1", "neg", "pos"))


@pytest.mark.parametrize("labels", ["-1 1", "-2 -1 0 1 2", "World Sci/Tech", "C C++", "arts/film arts/music"])
def test_usual_classes_raise_no_doubt(labels) -> None:
    assert not doubts(labels.split())
    assert not doubts_about_scores(labels.split())


@pytest.mark.slow
def test_classes_on_the_command_line_and_control_characters() -> None:
    write("a.csv", "".join(f"{['Yes', 'No'][k % 2]},\x1b[2J{k}\n" for k in range(8)))
    options = "--data.path [a.csv] --data.columns [1,0] --data.classes [Yes,No]"
    report = dopt_data(["-c", "llm/classify", "--model.name", save_model(Path("base")), *options.split()])
    assert report.index("\nYes ") < report.index("\nNo ")
    assert "\x1b" not in report
    assert "\\x1b[2J" in report
    assert spelled([False, True, 1, 1.1], {"Yes", "01", "1.10"}) == ["No", "Yes", "01", "1.10"]


# ---------------------------------------------------------------------- folders


@pytest.mark.parametrize(
    ("layout", "ending"), [("all/{split}/{label}", ".txt"), ("news-{split}/{label}", ""), ("{label}/{split}", ".md")]
)
def test_a_folder_for_each_class(layout, ending) -> None:
    for split in ("train", "test"):
        for label in ("neg", "pos", "unsup"):
            write(f"data/{layout.format(split=split, label=label)}/1{ending}", f"{split}, {label}\n")
    write("data/urls.txt", "no example")
    assert rows("data") == [("train, neg", "neg"), ("train, pos", "pos")]


def test_the_cache_notices_a_renamed_class() -> None:
    for name in ("a/1", "a/2", "b/3", "b/4"):
        write(f"data/{name}.txt", name)
    assert classes("data", cache="data/tokens") == ["a", "b"]
    Path("data/b").rename("data/c")
    assert classes("data", cache="data/tokens") == ["a", "c"]


def test_patterns_and_lists() -> None:
    names = [Path(texts(f"c/{name}.jsonl", "a")) for name in ("de_0", "en_0", "en_1", "x[1]")]
    assert TextData("c/en_*.jsonl")._files == TextData("**/en_?.jsonl")._files == names[1:3]
    assert TextData(["c/de_0.jsonl", "c/*_*", "c/x[1].jsonl"])._files == names
    with pytest.raises(ValueError, match="no file matches"):
        TextData("c/fr_*")


@pytest.mark.slow
def test_what_a_run_writes_is_no_data(recwarn) -> None:
    from lightning.pytorch.loggers import CSVLogger

    texts("a.jsonl", map(str, range(30)))
    outputs = {"logger": CSVLogger("runs", "one"), "callbacks": [LastCheckpoint("runs/saves")], "max_steps": 1}
    finetune(save_model(Path("base")), ".", data={"cache": "tokens", "context": 8}, **outputs)
    export_checkpoint("runs/saves/last.ckpt", "out")
    assert TextData(".")._files == [Path("a.jsonl")]
    assert not [each for each in recwarn if "left out" in str(each.message)]


@pytest.mark.parametrize(
    ("train", "val"),
    [
        ("emma the_acid_test child_development the_great_train_robbery night_train", ""),
        ("web_development/a dog_training/b cooking/c", ""),
        ("wiki.train notes", "wiki.valid"),
        ("news_train notes", "books_val"),
    ],
)
def test_a_title_is_no_split(train, val) -> None:
    train, val = ([Path(f"{name}.txt") for name in names.split()] for names in (train, val))
    assert files.splits(".", train + val, []) == {"train": train, "val": val, "test": []}


# ---------------------------------------------------------------------- duplicates and long rows


@pytest.mark.parametrize("copies", [2, 20])
def test_each_token_of_repeated_documents_is_on_exactly_one_side(copies, monkeypatch) -> None:
    # Score all that is held out.
    monkeypatch.setattr(TextData, "_by_count", lambda *_: (True, True))
    letters = [chr(code) for code in range(33, 123)]  # each is one token, and marks one place in one document
    documents = ["".join(letters[start:end]) for start, end in [(0, 3), (3, 40), (40, 51), (51, 53), (53, 90)]] * copies
    random.Random(0).shuffle(documents)
    data = TextData(texts("a.jsonl", documents), context=8, val_fraction=0.2)
    assert "are duplicates" in data.preview(MODEL)
    sides = []
    for split in (data.train, data.val):
        targets = [split[k][1] for k in range(len(split))]
        assert list(map(len, targets)) == split.targets.tolist()
        sides.append(set(MODEL.tokenizer.decode(torch.cat(targets), skip_special_tokens=True)))
    assert sorted([*sides[0], *sides[1]]) == letters
    assert 8 <= len(sides[1]) <= 40


@pytest.mark.slow
def test_a_document_in_both_splits_is_left_out_in_a_fit() -> None:
    data = {"val_path": texts("b.jsonl", ["the same document"]), "context": 8}
    with pytest.warns(UserWarning, match=r"1 row\(s\) of a.jsonl are left out"):
        finetune(save_model(Path("base")), texts("a.jsonl", ["ab", "the same document"]), data=data)


@pytest.mark.slow
def test_only_the_beginning_of_a_long_chat_is_tokenized() -> None:
    chat = Chat([{"role": "user", "content": "Go."}, {"role": "assistant", "content": "word, " * 5000 + "end"}])
    (whole,), (cut,) = (each.tokens(each.drafts(chat)) for each in map(ChatTokens, [MODEL.tokenizer] * 2, (None, 50)))
    assert [part[:50] for part in cut] == [part[:50] for part in whole]
    assert len(cut[0]) < len(whole[0]) / 5


# ---------------------------------------------------------------------- models


@pytest.mark.slow
def test_pretraining_continues_from_weights_or_says_that_it_does_not() -> None:
    base = transformers.AutoModelForCausalLM.from_pretrained(save_model(Path("base"), seed=1))
    data = TextData(texts("a.jsonl", map(str, range(30))), context=8)
    module = Pretraining("base", pretrained=True, samples=0)
    assert torch.equal(logits(module.model), logits(base))
    trainer("auto", 1, max_steps=1, callbacks=[LastCheckpoint("saves")]).fit(module, data)
    with pytest.warns(UserWarning, match=r"random weights; --model\.pretrained true"):
        trainer("auto", 1, max_steps=1).fit(Pretraining("base", samples=0), data)
    with pytest.raises(ValueError, match=r"comes from a run with --model\.pretrained True"):
        trainer("auto", 1, max_steps=2).fit(Pretraining("base"), data, ckpt_path="saves/last.ckpt")


def test_a_model_from_random_weights_follows_its_tokenizer() -> None:
    transformers.LlamaConfig(vocab_size=100, bos_token_id=7, eos_token_id=8, pad_token_id=9).save_pretrained("own")
    tokenizer().save_pretrained("own")
    model = Pretraining("own", layers=1, width=16).model
    assert (model.config.bos_token_id, model.config.eos_token_id, model.generation_config.eos_token_id) == (None, 0, 0)
    assert model.get_input_embeddings().padding_idx is None
    assert model.config.vocab_size == Pretraining.without_weights("own").vocab_size == 259


@pytest.mark.slow
def test_padding_does_not_change_a_classifier() -> None:
    made = transformers.AutoTokenizer.from_pretrained(save_model(Path("gpt"), "gpt2"), padding_side="left")
    made.add_special_tokens({"pad_token": "[PAD]"})
    made.save_pretrained("gpt")
    module = TextClassifier("gpt")
    trainer("auto", 1, max_steps=1, callbacks=[LastCheckpoint("saves")]).fit(module, LabeledTexts(labeled("a", "b")))
    export_checkpoint("saves/last.ckpt", "out")
    for encode in (module.tokenizer, transformers.AutoTokenizer.from_pretrained("out")):
        padded, alone = (dict(encode(batch, padding=True, return_tensors="pt")) for batch in (["a", "longer"], ["a"]))
        torch.testing.assert_close(module.eval()(padded)[0], module(alone)[0])
    with pytest.warns(UserWarning, match="last layer is replaced by a random one, since it has the classes a, b"):
        network.load("out", ["b", "c"], 0, None, ())


@pytest.mark.parametrize(("kind", "limit"), [("Roberta", 32), ("MPNet", 32), ("Bert", 34)])
def test_the_length_that_a_model_takes(kind, limit) -> None:
    getattr(transformers, f"{kind}Config")(max_position_embeddings=34, num_hidden_layers=1).save_pretrained("model")
    tokenizer().save_pretrained("model")
    model = TextClassifier.without_weights("model")
    assert model.max_context == model.tokenizer.model_max_length == limit
