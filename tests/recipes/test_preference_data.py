"""Chats that come from preference data or from pandas are read as they are meant, or named."""

from __future__ import annotations

import json
import warnings
from pathlib import Path

import pytest
from lightning_dopt.recipes.llm.finetune.pretrained import Tokenization
from lightning_dopt.recipes.llm.finetune.records import Columns

from tests.support.layouts import advised
from tests.support.tiny_lm import TextData, tokenizer

SYSTEM = {"role": "system", "content": "Be brief."}
ASKED = {"role": "user", "content": "Why?"}
ANSWER = {"role": "assistant", "content": "Because."}
EARLIER = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Hi"}]


def warnings_about(rows: list[dict], folder: Path) -> tuple[str, int]:
    file = folder / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        data = TextData(str(file), val_fraction=0.0)
        data.preview(Tokenization("tiny", tokenizer()))
    return " ".join(str(each.message) for each in caught), len(data.train)


@pytest.mark.parametrize(
    ("prompt", "chosen", "read"),
    [
        ("Why?", [ASKED, ANSWER], [ASKED, ANSWER]),
        (" Why?\n", json.dumps([SYSTEM, ASKED, ANSWER]), [SYSTEM, ASKED, ANSWER]),
        ([SYSTEM, ASKED], [ASKED, ANSWER], [SYSTEM, ASKED, ANSWER]),
        ("Why?", [*EARLIER, ASKED, ANSWER], [EARLIER[0], EARLIER[1] | {"weight": 0}, ASKED, ANSWER]),
        ("Hello", [*EARLIER, ASKED, ANSWER], [*EARLIER, ASKED, ANSWER]),
        ([ASKED], ANSWER, [ASKED, ANSWER]),
        ("Why?", [ANSWER, ASKED, ANSWER], [ASKED, ANSWER, ASKED, ANSWER]),
    ],
)
def test_a_prompt_that_the_answer_repeats_counts_once(prompt, chosen, read) -> None:
    assert Columns(["prompt", "chosen"]).record({"prompt": prompt, "chosen": chosen}).messages == read


@pytest.mark.parametrize(
    ("row", "advice"),
    [
        ({"question": "Why?", "chosen": "a", "rejected": "b"}, "[question,chosen]"),
        ({"chosen": [ASKED, ANSWER], "rejected": [ASKED, ANSWER]}, "[chosen]"),
        ({"conversations": [ASKED], "chosen": ANSWER, "rejected": ANSWER}, "[conversations,chosen]"),
    ],
)
def test_the_advice_for_pairs_works(row: dict, advice: str) -> None:
    with pytest.raises(ValueError, match="DPOTrainer") as refusal:
        Columns(None).record(row)
    columns = advised(refusal.value)["columns"]
    assert columns == advice.strip("[]").split(",")
    messages = Columns(columns).record(row).messages
    assert [message["role"] for message in messages] == ["user", "assistant"]


@pytest.mark.parametrize(
    ("column", "values", "kept", "said"),
    [
        ("label", (False, True), 4, "4 row(s) are left out"),
        ("kto_tag", ("FALSE", "TRUE"), 4, "KTOTrainer"),
        ("rejected_response", ("No.", "No."), 8, "DPOTrainer"),
    ],
)
def test_rated_answers(column: str, values: tuple, kept: int, said: str, tmp_path: Path) -> None:
    rows = [{"prompt": f"Why {k}?", "completion": f"Because {k}.", column: values[k % 2]} for k in range(8)]
    warned, examples = warnings_about(rows, tmp_path)
    assert examples == kept
    assert said in warned


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": str([ASKED]), "completion": str([ANSWER])},
        {"prompt": "Why?", "completion": str(ANSWER)},
        {"text": "[{'content': 'Why?', 'role': 'user'}\n {'content': 'Because.', 'role': 'assistant'}]"},
        {"messages": str([ASKED, ANSWER])},
    ],
)
def test_messages_as_python_prints_them_are_refused(row: dict) -> None:
    with pytest.raises(ValueError, match="to_json"):
        Columns(None).record(row)


@pytest.mark.parametrize("answer", ["['a', 'b']", "Why? So.", json.dumps([ANSWER])])
def test_an_answer_is_trained_on_as_it_is_written(answer: str) -> None:
    assert Columns(None).record({"prompt": "Why?", "completion": answer}).messages[-1]["content"] == answer


def test_two_columns_with_different_answers_are_refused(tmp_path: Path) -> None:
    row = {"question": "Why?", "response": "So.", "answer": "So."}
    assert warnings_about([row], tmp_path) == ("", 1)
    with pytest.raises(ValueError, match=r"1 row\(s\) have different answers in 'response' and 'answer'") as refusal:
        warnings_about([row, row | {"answer": "No."}], tmp_path)
    data = TextData(str(tmp_path / "rows.jsonl"), val_fraction=0.0, **advised(refusal.value))
    assert "No." in data.preview(Tokenization("tiny", tokenizer()))


def test_a_row_with_the_named_columns_is_no_wrapper_around_its_list(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(json.dumps({"q": "Why?", "a": "So.", "examples": ["one", "two"]}))
    assert "So." in TextData(str(tmp_path / "a.jsonl"), columns=["q", "a"], val_fraction=0.0).preview(
        Tokenization("tiny", tokenizer())
    )


def test_a_prompt_that_the_answer_asks_in_other_words_is_named(tmp_path: Path) -> None:
    row = {"prompt": "**Why?**", "completion": [ASKED, ANSWER]}
    assert "1 row(s) have a question after their prompt" in warnings_about([row], tmp_path)[0]
