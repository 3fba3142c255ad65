"""Processor seconds for reading and tokenizing texts, by the recipes and by ``datasets``, without imports.

Both sides start without a cache, and their workers count. ``datasets`` reads the files and runs batched steps in one process,
which costs it the fewest seconds. Each side must arrive at the same number of examples.

* Labeled rows lie in a file each for training, validation and testing. Training loses the rows whose text is held out.
* Chats get a mask for their answer.
* The unused columns are an embedding of each text.
* The files have one row each, with a field ``split``. Ten times as many should take ten times as long.
"""

from __future__ import annotations

import argparse
import csv
import json
import logging
import os
import random
import re
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from lightning_dopt.recipes.llm.classify import LabeledTexts

from benchmarks.recipes.tokenizing import CONTEXT, EXAMPLE, MODEL, CausalLM, TextData, datasets, in_fork


def sentence(draws: random.Random, words: list[str]) -> str:
    return " ".join(draws.choices(words, k=draws.randint(10, 40)))


def write_lines(file: Path, rows: list[dict[str, Any]]) -> None:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")


def write_labeled(folder: Path, count: int, text: Callable[[], str]) -> None:
    rows = [{"text": text(), "label": "abcd"[k % 4]} for k in range(count)]
    tenth = count // 10
    write_lines(folder / "train.jsonl", rows[2 * tenth - tenth // 10 :])  # with a tenth of the rows for testing
    write_lines(folder / "validation.jsonl", rows[:tenth])
    write_lines(folder / "test.jsonl", rows[tenth : 2 * tenth])


def write_chats(folder: Path, count: int, text: Callable[[], str]) -> None:
    chats = [[{"role": role, "content": text()} for role in ("user", "assistant")] for _ in range(count)]
    write_lines(folder / "train.jsonl", [{"messages": chat} for chat in chats])


def write_wide(folder: Path, count: int, text: Callable[[], str]) -> None:
    draws = random.Random(0)
    with (folder / "train.csv").open("w", newline="", encoding="utf-8") as file:
        table = csv.writer(file)
        table.writerow(["text", "label", *(f"e{k}" for k in range(5000))])
        table.writerows([text(), "ab"[k % 2], *(f"{draws.random():.6f}" for _ in range(5000))] for k in range(count))


def write_files(folder: Path, count: int, text: Callable[[], str]) -> None:
    for k in range(count):
        row = {"text": text(), "label": "ab"[k % 2], "split": "val" if k % 10 == 9 else "train"}
        write_lines(folder / f"{k}.json", [row])


@contextmanager
def written(write: Callable[..., None], count: int, text: Callable[[], str]) -> Iterator[Path]:
    """Yield a folder with so many rows. The caches go next to it."""
    with tempfile.TemporaryDirectory() as parent:
        folder = Path(parent, "data")
        folder.mkdir()
        write(folder, count, text)
        yield folder


def ours(kind: type[TextData], folder: Path, model: Any, **options: Any) -> list[int]:
    warnings.simplefilter("ignore")
    data = kind(str(folder), cache=str(folder.parent / "ours"), context=CONTEXT, **options)
    return [len(split) for split in data._read(model)]


def loaded(folder: Path, pattern: str) -> Any:
    files = sorted(map(str, folder.glob(pattern)))
    read = datasets.Dataset.from_csv if files[0].endswith(".csv") else datasets.Dataset.from_json
    return read(files, cache_dir=str(folder.parent / "theirs"))


def tokenized(train: Any, val: Any, test: Any, model: Any) -> list[int]:
    """Leave the held-out texts out of training, number the labels, and tokenize."""
    held = {text for split in (val, test) if split for text in split["text"][:]}
    if held:
        train = train.filter(lambda texts: [text not in held for text in texts], input_columns="text", batched=True)
    numbers = {label: k for k, label in enumerate(sorted(set(train["label"][:])))}

    def encode(rows: dict[str, list]) -> dict[str, list]:
        ids = model.tokenizer(rows["text"], truncation=True, max_length=CONTEXT).input_ids
        return {"input_ids": ids, "label": [numbers[label] for label in rows["label"]]}

    return [
        len(split.map(encode, batched=True, remove_columns=split.column_names)) if split else 0
        for split in (train, val)
    ]


def their_labeled(folder: Path, model: Any) -> list[int]:
    return tokenized(*(loaded(folder, f"{split}.jsonl") for split in ("train", "validation", "test")), model=model)


def their_wide(folder: Path, model: Any) -> list[int]:
    return tokenized(loaded(folder, "*.csv").select_columns(["text", "label"]), None, None, model)


def their_files(folder: Path, model: Any) -> list[int]:
    rows = loaded(folder, "*.json")
    train, val = (rows.filter(name.__eq__, input_columns="split") for name in ("train", "val"))
    return tokenized(train, val, None, model)


def their_chats(folder: Path, model: Any) -> list[int]:
    def encode(rows: dict[str, list]) -> dict[str, list]:
        tokens = partial(model.tokenizer.apply_chat_template, return_dict=False)
        whole = tokens(rows["messages"])
        prompts = tokens([chat[:-1] for chat in rows["messages"]], add_generation_prompt=True)
        masks = [[0] * len(a) + [1] * (len(b) - len(a)) for a, b in zip(prompts, whole, strict=True)]
        return {"input_ids": whole, "mask": masks}

    rows = loaded(folder, "*.jsonl").map(encode, batched=True, remove_columns="messages")
    return [len(rows), 0]


LABELED = partial(ours, LabeledTexts, val_fraction=0.0)
CASES = [
    ("labeled rows, with the check for copies", 100_000, write_labeled, LABELED, their_labeled),
    ("chats", 30_000, write_chats, partial(ours, TextData, val_fraction=0.0), their_chats),
    ("rows with 5,000 unused columns", 500, write_wide, LABELED, their_wide),
    ("files with a field `split`", 600, write_files, LABELED, their_files),
    ("files with a field `split`", 6000, write_files, LABELED, their_files),
]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=MODEL, help="has the tokenizer and a chat template")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of rows")
    parser.add_argument("--only", default="", help="a word in the names of the cases")
    given = parser.parse_args()
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # threads do not survive a fork, and their waits would count
    logging.disable(logging.INFO)
    model = CausalLM.without_weights(given.model)
    words = re.findall(r"[a-z]+", EXAMPLE.read_text("utf-8"))
    print("| processor seconds | recipe | `datasets` |\n|---|---|---|")
    text = partial(sentence, random.Random(0), words)
    for name, count, write, *sides in (case for case in CASES if given.only in case[0]):
        rows = round(count * given.scale)
        with written(write, 40, text) as folder:
            for side in sides:  # both import parts of themselves at their first use
                side(folder, model)
        with written(write, rows, text) as folder:
            results, _, seconds, _ = zip(*(in_fork(partial(side, folder, model)) for side in sides), strict=True)
        assert results[0] == results[1], f"{name}: the numbers of examples differ: {results}"
        print(f"| {rows:,} {name} | {seconds[0]:.1f} | {seconds[1]:.1f} |", flush=True)


if __name__ == "__main__":
    main()
