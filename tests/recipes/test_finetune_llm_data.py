"""The files of ``llm/finetune``: the same chats however they are stored, errors with their place, and the loss on answers."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import re
from pathlib import Path

import pytest
from lightning_dopt.recipes.llm.finetune import rows
from lightning_dopt.recipes.llm.finetune.chats import ChatTokens
from lightning_dopt.recipes.llm.finetune.data import EXAMPLE
from lightning_dopt.recipes.llm.finetune.examples import IGNORED, tokenize
from lightning_dopt.recipes.llm.finetune.records import Chat, Columns, Text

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
    "utf16_without_mark.jsonl": PLAIN.encode("utf-16-be"),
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
        ("a.jsonl", PLAIN + '{"q": "a", "a": "b"}', "line 4: the columns are 'q', 'a'; expected are"),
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


# ---------------------------------------------------------------------- tokens

TEMPLATES = {
    "without markers": (CHATML, "b<|end|>user d<|end|>"),
    "with markers": (
        "{% for m in messages %}{{ m.role }}:{% if m.role == 'assistant' %}{% generation %}{{ m.content }}."
        "{% endgeneration %}{% else %}{{ m.content }}{% endif %}{% endfor %}",
        "b.user d.",
    ),
    "none": (None, " b<|eos|> user d<|eos|>"),
    "no generation prompt": (CHATML.partition("{% if")[0], "b<|end|>user d<|end|>"),
    "the last turn differs": (
        CHATML.replace("{{ m.content }}", "{{ '(thinks)' if loop.last and m.role == 'assistant' }}{{ m.content }}"),
        "b<|end|>(thinks)user d<|end|>",
    ),
}


@pytest.mark.parametrize("name", TEMPLATES)
def test_only_answers_and_their_ends_are_trained_on(name: str) -> None:
    template, answers = TEMPLATES[name]
    made = tokenizer(template)
    ids, trained = ChatTokens(made)(Chat(turns("b", "b", "c", "user d")))  # answers that stand elsewhere, too
    assert made.decode([token for token, flag in zip(ids, trained, strict=True) if flag]) == answers
    assert not trained[ids.index(made("b")["input_ids"][0])]


def test_packing_predicts_every_token_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rows, "_PIECE", 10)
    made, text = tokenizer(), "One line.\n\nAnother line.\n  Indented, and the last."
    pieces = list(rows.records(write(tmp_path / "a.txt", text + "\n"), Columns(None), None))
    examples = tokenize([*pieces, ("", Text("Next"))], made, 8, "")
    inputs, targets = zip(*(examples[k] for k in range(len(examples))), strict=True)
    assert len(pieces) == 3
    assert {len(block) for block in inputs[:-1]} == {8}
    assert "".join(map(made.decode, inputs)) == f"{text}<|eos|>Next"
    assert "".join(map(made.decode, targets)) == f"{text[1:]}<|eos|>Next<|eos|>"


def test_chats_that_are_cut_or_left_out_are_named() -> None:
    chats = {"a": turns("q", "x" * 40), "b": turns("q" * 40, "x"), "c": turns("q", ""), "d": turns("", "x")}
    chats["e"] = turns("q", "x")
    with pytest.warns(UserWarning, match=r"^1 chat") as warned:
        examples = tokenize([(place, Chat(chat)) for place, chat in chats.items()], tokenizer(), 24, "")
    assert [str(w.message)[-1] for w in warned] == ["a", "b", "c", "d"]
    assert examples.targets.tolist() == [5, 2] == [int((examples[k][1] != IGNORED).sum()) for k in range(2)]
    with pytest.raises(ValueError, match=r"^file: has nothing to train on; 1 chat.*--data.context"):
        tokenize([("b", Chat(chats["b"]))], tokenizer(), 24, "file")


def test_a_template_that_refuses_a_chat() -> None:
    made = tokenizer("{{ raise_exception('roles must alternate') }}")
    with pytest.raises(ValueError, match=r"^a, line 2: the chat does not suit .*roles must alternate\Z"):
        tokenize([("a, line 2", Chat(turns("q", "a")))], made, 24, "")
