"""The files of ``llm/finetune``: the same chats however they are stored, errors with their place, and the loss on answers."""

from __future__ import annotations

import bz2
import csv
import gzip
import json
import lzma
import re
from pathlib import Path

import pytest
from lightning_dopt.recipes.llm.finetune import files, rows
from lightning_dopt.recipes.llm.finetune.data import EXAMPLE
from lightning_dopt.recipes.llm.finetune.pretrained import Tokenization
from lightning_dopt.recipes.llm.finetune.records import Chat, Columns, Text
from lightning_dopt.recipes.llm.finetune.stored import IGNORED, shifted

from tests.recipes.tokenizing import tokenize
from tests.support.tiny_lm import CHATML, TextData, tokenizer

PAIRS = [("Größe, bitte?", 'Zwei\n"Meter"; gut'), ("Code?", "007"), ("Value?", "NA")]
CSV = 'prompt,completion\n"Größe, bitte?","Zwei\n""Meter""; gut"\nCode?,007\nValue?,NA\n'


def turns(*texts, first=0):
    return [{"role": ("user", "assistant")[k % 2], "content": text} for k, text in enumerate(texts, first)]


def jsonl(row) -> str:
    return "".join(json.dumps(row(*pair), ensure_ascii=False) + "\n" for pair in PAIRS)


PLAIN = jsonl(lambda q, a: {"prompt": q, "completion": a})
LISTED = [{"question": q, "answer": a, "id": 1} for q, a in PAIRS]
FILES = {
    "messages.jsonl": jsonl(lambda q, a: {"messages": turns(q, a)}),
    "bare_lists.jsonl": jsonl(turns),
    "lists_as_prompts.jsonl": jsonl(lambda q, a: {"prompt": turns(q), "completion": turns(a, first=1)}),
    "parts.jsonl": jsonl(lambda q, a: {"messages": turns([{"type": "text", "text": q}], a)}),
    "sharegpt.json": jsonl(
        lambda q, a: {"conversations": [{"from": "human", "value": q}, {"from": "gpt", "value": a}]}
    ),
    "alpaca.JSONL": jsonl(lambda q, a: {"Instruction": q, "input": "", "Output": a, "text": q + a}),
    "list.jsonl": json.dumps(LISTED, indent=1),
    "wrapped.json": json.dumps({"version": 1, "data": LISTED}),
    "windows.jsonl": ("\n" + PLAIN + "{}\n\n").replace("\n", "\r\n").encode("utf-8-sig"),
    "no_last_newline.jsonl": PLAIN.strip(),
    "utf16.jsonl": PLAIN.encode("utf-16"),
    "utf16_big_endian.jsonl": f"\ufeff{PLAIN}".encode("utf-16-be"),
    "a.jsonl.GZ": gzip.compress(PLAIN.encode()),
    "a.jsonl.bz2": bz2.compress(PLAIN.encode(), 1),
    "a.csv.xz": lzma.compress(CSV.encode()),
    "excel.CSV": 'sep=;\nMy data;\n;\nPrompt;Completion;\nGröße, bitte?;"Zwei\n""Meter""; gut";\n;;\nCode?;007\nValue?;NA\n',
    "excel.tsv": CSV.replace(",", "\t").replace("\t bitte", ", bitte").replace("\n", "\r\n").encode("utf-16"),
}


def write(file: Path, content) -> Path:
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    return file


def read(file: Path, columns=None, encoding=None):
    return [record for _, record in rows.records(file, Columns(columns), encoding)]


@pytest.mark.parametrize("name", FILES)
def test_the_same_chats_however_they_are_stored(name: str, tmp_path: Path) -> None:
    assert read(write(tmp_path / name, FILES[name])) == [Chat(turns(*pair)) for pair in PAIRS]


def test_parquet_with_rows_of_several_kinds(tmp_path: Path) -> None:
    import datasets

    table = {"messages": [turns("a", "b"), None, None], "text": [None, "c", None]}
    datasets.Dataset.from_dict(table).to_parquet(tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet") == [Chat(turns("a", "b")), Text("c")]


def test_options_name_columns_and_encoding(tmp_path: Path) -> None:
    file = write(tmp_path / "a.csv", "text,de,en\nx,Größe,size\n".encode("cp1252"))
    assert read(file, ["DE", "en"], "cp1252") == [Chat(turns("Größe", "size"))]
    assert read(file, ["de"], "cp1252") == [Text("Größe")]


def test_input_and_system_join_the_prompt(tmp_path: Path) -> None:
    file = write(tmp_path / "a.csv", "system,instruction,input,output\nBe brief.,Add.,1 and 2,3\n")
    assert read(file) == [Chat([{"role": "system", "content": "Be brief."}, *turns("Add.\n\n1 and 2", "3")])]


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("a.jsonl", PLAIN[:-5], "line 3, column 36: not JSON: it ends too early"),
        ("a.jsonl", PLAIN + "{'prompt': 1}\n", "line 4, column 2: not JSON: Expecting property name"),
        ("a.json", json.dumps(LISTED, indent=1)[:-9], "line 15, column 3: not JSON: it ends too early"),
        ("a.jsonl", PLAIN + '{"q": "a", "a": "b"}', "line 4: the columns are 'q', 'a'; expected"),
        ("a.jsonl", '{"messages": [{"role": "cat", "content": ""}]}', "line 1: message 1 has the role 'cat'"),
        ("a.jsonl", '{"messages": ["hi"]}', "line 1: message 1 must have a 'role' and a 'content'"),
        ("a.json", '[{"text": "a"}, {"text": {"b": 1}}]', "entry 2 of the list at line 1: 'text' must be a text"),
        ("a.jsonl", r'{"text": "\ud83d"}', "line 1: 'text' has half of a character"),
        ("a.jsonl", PLAIN.encode("cp1252"), "line 1: not UTF-8 text"),
        ("a.jsonl.gz", gzip.compress(PLAIN.encode())[:-12], "cannot be read: Compressed file ended"),
        ("a.csv", CSV + "Half", "line 6: 1 fields, the header has 2; is the row cut off?"),
        ("a.csv", CSV + "a,b,c\n", "line 6: 3 fields, the header has 2; put texts with ',' in quotes"),
        ("a.csv", CSV + 'a,"b\nc,d\n', "line 6: a quote is not closed"),
        ("a.csv", "x;y\n1;2\n", "line 1: the columns are 'x', 'y'"),
        ("a.csv", "text,Text\n1,2\n", "line 1: two columns are named 'text'"),
        ("a.txt", "a\n\0\0", "line 2: has a NUL character"),
        ("a.parquet", "no table", "cannot be read as parquet"),
    ],
    ids=lambda value: value if isinstance(value, str) and value.startswith("a.") else "",
)
def test_an_error_names_file_place_and_cause(name: str, content, said: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=rf"^{re.escape(str(tmp_path / name))}\b.*{re.escape(said)}.*\Z"):
        read(write(tmp_path / name, content))


def test_a_folder_without_hidden_files_notes_and_its_test_split(tmp_path: Path) -> None:
    for name in ("train-1.jsonl", "more/b.JSONL", "validation.jsonl", "test.jsonl"):
        write(tmp_path / name, PLAIN)
    for name in ("._train-1.jsonl", ".git/a.json", "__MACOSX/b.jsonl", "README.md", "picture.png"):
        write(tmp_path / name, b"\xff\0")
    with pytest.raises(ValueError, match=r"validation.csv: has no text and no chat"):
        TextData(str(write(tmp_path / ".git/validation.csv", "text\n")))
    with pytest.warns(UserWarning, match="left out") as warned:
        data = TextData(str(tmp_path))
    assert [Path(str(w.message).rpartition(" ")[2]).name for w in warned] == ["picture.png", "test.jsonl"]
    assert [file.name for file in data._files] == ["b.JSONL", "train-1.jsonl"]
    assert [file.name for file in data._val_files] == ["validation.jsonl"]


def test_the_example_chats_are_distinct() -> None:
    assert len({chat.messages[0]["content"] for chat in read(EXAMPLE)}) == 300


# ---------------------------------------------------------------------- rows as they were typed


def message(role, content, **more):
    return {"role": role, "content": content, **more}


@pytest.mark.parametrize("kind", ["jsonl", "csv", "txt", "parquet", "saved"])
def test_spaces_and_empty_cells_survive_every_format(kind: str, tmp_path: Path) -> None:
    import datasets

    pairs = [("def f(x):\n", "    return x"), ("\tgo ", "  a\n  b\n"), ("Nothing?", None)]
    table, file = [{"prompt": q, "completion": a} for q, a in pairs], tmp_path / f"a.{kind}"
    if kind == "jsonl":
        write(file, "".join(json.dumps(row).replace("null", "NaN") + "\n" for row in table))
    elif kind == "parquet":
        datasets.Dataset.from_list(table).to_parquet(file)
    elif kind == "saved":
        datasets.DatasetDict({name: datasets.Dataset.from_list(table) for name in ("train", "dev")}).save_to_disk(file)
        datasets.load_from_disk(file).map(lambda row: {"prompt": "cached"})
        (file,) = TextData(str(file))._files
    else:
        with file.open("w", newline="", encoding="utf-16" if kind == "txt" else "utf-8-sig") as stream:
            csv.writer(stream, "excel-tab" if kind == "txt" else "excel").writerows([table[0].keys(), *pairs])
    assert read(file) == [Chat(turns(q, a or "")) for q, a in pairs]


def test_padding_is_no_text_and_numbers_keep_their_spelling(tmp_path: Path) -> None:
    assert read(write(tmp_path / "a.csv", "prompt , answer\nq   , a  \n")) == [Chat(turns("q", "a"))]
    assert read(write(tmp_path / "a.csv", 'prompt,answer\nq, "a, b"\n')) == [Chat(turns("q", "a, b"))]
    assert read(write(tmp_path / "a.txt", '{"prompt": 1e3, "answer": 1.10}')) == [Chat(turns("1e3", "1.10"))]
    assert read(write(tmp_path / "a.txt", "\n  Text\nis, text, too\n")) == [Text("  Text\nis, text, too")]


def test_a_table_with_unknown_columns_is_not_taken_for_prose_in_silence(tmp_path: Path) -> None:
    file = write(tmp_path / "a.txt", "de\ten\nja\tyes\n")
    with pytest.raises(ValueError, match=r"looks like a table; set --data\.columns.*\.md"):
        read(file)
    assert read(write(tmp_path / "a.md", "de\ten\nja\tyes\n")) == [Text("de\ten\nja\tyes")]
    with pytest.raises(ValueError, match="the columns are 'de', 'en'"):
        read(write(tmp_path / "b.txt", "de,en\nja,yes\n"), ["de", "fr"])
    assert read(file, ["de", "en"]) == [Chat(turns("ja", "yes"))]
    with pytest.raises(ValueError, match="names 'de', 'fr', but the columns are 'de', 'en'"):
        read(file, ["de", "fr"])


WRONG = message("assistant", "b", weight=0)
ROWS = [
    ({"instruction": "Add.", "question": "1+1", "answer": "2", "id": 7}, turns("Add.\n\n1+1", "2"), {"id"}),
    ({"prompt": "Q: a", "question": "a", "output": "b", "response": "c"}, turns("Q: a", "b"), {"question", "response"}),
    ({"query": "c", "response": "d", "history": [["a", "b"]]}, turns(*"abcd"), set()),
    ({"query": "c", "response": "d", "history": json.dumps(turns(*"ab"))}, turns(*"abcd"), set()),
    ({"System_Prompt": "s", "messages": turns(*"ab")}, [message("system", "s"), *turns(*"ab")], set()),
    ({"system": "t", "messages": [message("system", "s")]}, [message("system", "s")], {"system"}),
    ({"messages": turns(*"abc"), "response": "d"}, [*turns("a"), WRONG, *turns(*"cd")], set()),
    ({"prompt": json.dumps(turns(*"abc")), "completion": "d"}, [*turns("a"), WRONG, *turns(*"cd")], set()),
    ({"chat": [message("user", "a"), message("gpt", "b", train=False)], "label": 0}, [*turns("a"), WRONG], {"label"}),
]


@pytest.mark.parametrize(("row", "messages", "unused"), ROWS, ids=range(len(ROWS)))
def test_every_column_is_used_unless_it_has_no_place(row: dict, messages: list, unused: set) -> None:
    columns = Columns(None)
    assert columns.record(row) == Chat(messages)
    assert set(columns.used) == {name.lower() for name in row} - unused


def test_tool_calls_are_the_same_in_every_spelling(tmp_path: Path) -> None:
    import pyarrow.parquet

    functions = [{"name": "f", "arguments": {"city": "Oslo"}}, {"name": "g", "arguments": {"n": 3}}]
    quoted = [{**function, "arguments": json.dumps(function["arguments"])} for function in functions]
    right = [Chat([message("assistant", "", tool_calls=[{"type": "function", "function": f}])]) for f in functions]
    for spell in (
        lambda k: message("assistant", None, tool_calls=[{"function": functions[k]}]),
        lambda k: message("assistant", "", tool_calls=[quoted[k]]),
        lambda k: {"role": "assistant", "function_call": quoted[k]},
        lambda k: {"from": "function_call", "value": json.dumps(functions[k])},
    ):
        table = [{"messages": [spell(k)]} for k in range(2)]
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(table), tmp_path / "a.parquet")
        assert read(tmp_path / "a.parquet") == read(write(tmp_path / "a.json", json.dumps(table))) == right


@pytest.mark.parametrize(
    ("train", "val", "test"),
    [
        ("training.jsonl", "evalSet.jsonl", "testing.jsonl"),
        ("chats.jsonl", "chats_held-out.jsonl", "Test2024.jsonl"),
        ("train/test_cases.jsonl", "dev/train.jsonl", "testdata/train.jsonl"),
        ("eval_corpus/chats.jsonl", "eval_corpus/val.jsonl", "eval_corpus/my.test.jsonl"),
        ("training_data/a.jsonl", "val.jsonl", "training_data/test-00000-of-00001.jsonl.gz"),
        ("dev guide.txt", "valid.txt", "test.txt"),
        ("latest_interval.jsonl", "val.jsonl", "test.jsonl"),
    ],
)
def test_the_names_of_splits(train: str, val: str, test: str) -> None:
    named = {"train": [Path(train)], "val": [Path(val)], "test": [Path(test)]}
    assert files.splits(".", [file for (file,) in named.values()], doubts := []) == named
    assert not doubts


# ---------------------------------------------------------------------- tokens


def model(template=CHATML, **more):
    return Tokenization("tiny", tokenizer(template), **more)


def test_a_text_has_one_start_and_one_end_token() -> None:
    from tokenizers.processors import TemplateProcessing

    made = model()
    made.tokenizer.bos_token = "<|start|>"
    added = TemplateProcessing(single="<|start|> $A <|eos|>", special_tokens=[("<|start|>", 1), ("<|eos|>", 0)])
    made.tokenizer.backend_tokenizer.post_processor = added
    examples = tokenize([("", Text(text)) for text in ("<|start|>a<|eos|>\n", " b")], made, 99, "")
    assert made.tokenizer.decode(examples.row(0)[0]) == "<|start|>a<|eos|><|start|> b<|eos|>"


def test_a_token_without_an_embedding_is_refused() -> None:
    with pytest.raises(
        ValueError, match=r"^a, line 2: the tokenizer gives '.' the number \d+, but tiny has 70 embeddings"
    ):
        tokenize([("a, line 2", Text("~"))], model(vocab_size=70), 24, "")


def test_the_examples_of_one_chat_stay_together_and_are_refused_under_privacy() -> None:
    forgetful = model(CHATML.replace("m.content", "m.content.split('</think>')[-1]"))
    chats = [("line 1", Chat(turns("a", "<think>b</think>c", "d", "<think>e</think>f")))]
    examples = tokenize(chats, forgetful, 200, "")
    assert (len(examples), len(examples.digests.unique())) == (2, 1)
    with pytest.raises(ValueError, match=r"^line 1: .* a private run needs one example for each chat"):
        tokenize(chats, forgetful, 200, "", private=True)


def test_packing_predicts_every_token_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "_PIECE", 10)
    made, text = tokenizer(), "One line.\n\nAnother line.\n  Indented, and the last."
    pieces = list(rows.records(write(tmp_path / "a.txt", text + "\n"), Columns(None), None))
    examples = tokenize([*pieces, ("", Text("Next"))], model(), 8, "")
    inputs, targets = zip(*(shifted(*examples.row(k)) for k in range(len(examples))), strict=True)
    assert len(pieces) == 3
    assert {len(block) for block in inputs[:-1]} == {8}
    assert "".join(map(made.decode, inputs)) == f"{text}<|eos|>Next"
    assert "".join(map(made.decode, targets)) == f"{text[1:]}<|eos|>Next<|eos|>"


def test_chats_that_are_cut_or_left_out_are_named() -> None:
    chats = {"a": turns("q", "x" * 40), "b": turns("q" * 40, "x"), "c": turns("q", ""), "d": turns("", "x")}
    chats["e"] = turns("q", "x")
    with pytest.warns(UserWarning, match=r"^1 chat") as warned:
        examples = tokenize([(place, Chat(chat)) for place, chat in chats.items()], model(), 24, "")
    assert [str(w.message)[-1] for w in warned] == ["a", "b", "c", "d"]
    assert (
        examples.targets.tolist() == [5, 2] == [int((shifted(*examples.row(k))[1] != IGNORED).sum()) for k in range(2)]
    )
    with pytest.raises(ValueError, match=r"^file: has nothing to train on; 1 chat.*--data.context"):
        tokenize([("b", Chat(chats["b"]))], model(), 24, "file")


def test_a_template_that_refuses_a_chat() -> None:
    made = model("{{ raise_exception('roles must alternate') }}")
    with pytest.raises(ValueError, match=r"^a, line 2: the chat does not fit .*roles must alternate\Z"):
        tokenize([("a, line 2", Chat(turns("q", "a")))], made, 24, "")
