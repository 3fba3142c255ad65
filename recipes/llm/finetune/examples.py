"""Tokenize files into a table of ``datasets``, which stays on the disk: texts in full blocks, and a row for each chat."""

from __future__ import annotations

import hashlib
import tempfile
import warnings
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lightning_dopt.files import first_line

from ...sites import InputError
from .chats import ChatTokens, is_answer
from .records import Chat, Record, Text

IGNORED = -100
"""The target of a position without a loss."""


@dataclass
class Examples:
    """Tokenized examples.

    Attributes:
        table: A ``datasets.Dataset`` with ``ids`` and, for each token, whether it is ``trained`` on.
        targets: For each example, the number of tokens with a loss.
        digests: For each example, a hash of its tokens.
        chats: The number of chats among them.
    """

    table: Any
    targets: Tensor
    digests: Tensor
    chats: int

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        """Return the inputs and the targets, which are the next tokens or :data:`IGNORED`."""
        row = self.table[index]
        ids = torch.tensor(row["ids"])
        return ids[:-1], ids[1:].where(torch.tensor(row["trained"][1:]), IGNORED)

    def fingerprint(self, indices: Tensor) -> str:
        """Return a digest of some examples, in their order."""
        return hashlib.sha256(self.digests[indices].numpy().tobytes()).hexdigest()[:16]


def tokenize(records: Iterable[tuple[str, Record]], tokenizer: Any, context: int, source: str) -> Examples:
    """Tokenize texts and chats.

    Args:
        records: Each after its place.
        tokenizer: One of ``transformers``.
        context: The largest number of inputs in an example.
        source: Names the records in messages.

    Raises:
        InputError: a record cannot be read or does not suit the chat template, or none has a token to train on.
    """
    import datasets
    from datasets.arrow_writer import ArrowWriter
    from datasets.features import Features, Sequence, Value

    maker = _Maker(tokenizer, context)
    features = Features({"ids": Sequence(Value("int32")), "trained": Sequence(Value("bool"))})
    targets, digests = array("q"), bytearray()
    with tempfile.TemporaryDirectory(
        ignore_cleanup_errors=True
    ) as folder:  # the table maps the file, and outlives its name
        with ArrowWriter(features=features, path=f"{folder}/examples.arrow") as writer:
            for ids, trained in maker.examples(records):
                writer.write({"ids": ids, "trained": trained})
                targets.append(sum(trained[1:]))
                digests += hashlib.sha256(np.array(ids, "<i4").tobytes() + bytes(trained)).digest()[:8]
            writer.finalize()
        if not targets:
            raise InputError("; ".join([f"{source}: has nothing to train on", *maker.notes()]))
        table = datasets.Dataset.from_file(f"{folder}/examples.arrow")
    for note in maker.notes():
        warnings.warn(note, stacklevel=1)  # on every rank, since each may have its own files
    return Examples(table, torch.tensor(targets), torch.tensor(np.frombuffer(digests, "<i8")), maker.chats)


class _Maker:
    """Makes examples of at most ``context + 1`` tokens, and counts what it has to cut or leave out."""

    def __init__(self, tokenizer: Any, context: int) -> None:
        self.tokenizer, self.context = tokenizer, context
        self.chat_tokens = ChatTokens(tokenizer)
        self.chats = 0
        self._counts: Counter[str] = Counter()
        self._firsts: dict[str, str] = {}

    def notes(self) -> list[str]:
        return [f"{count} chat(s) {what}; the first is at {self._firsts[what]}" for what, count in self._counts.items()]

    def examples(self, records: Iterable[tuple[str, Record]]) -> Iterator[tuple[list[int], list[bool]]]:
        """Blocks of text overlap by one token, so that each token but the first is a target once."""
        packed: list[int] = []
        for place, record in records:
            if isinstance(record, Chat):
                yield from self._chat(record, place)
                continue
            packed += self._text(record)
            full = max(0, len(packed) - 1) // self.context
            for start in range(0, full * self.context, self.context):
                yield packed[start : start + self.context + 1], [True] * (self.context + 1)
            del packed[: full * self.context]
        if len(packed) > 1:
            yield packed, [True] * len(packed)

    def _text(self, text: Text) -> list[int]:
        ids = list(self.tokenizer(text.text, add_special_tokens=text.starts, verbose=False)["input_ids"])
        end = self.tokenizer.eos_token_id
        if ids[-1:] == [end]:
            ids.pop()
        return [*ids, end] if text.ends else ids

    def _chat(self, chat: Chat, place: str) -> Iterator[tuple[list[int], list[bool]]]:
        from jinja2 import TemplateError

        if not any(map(is_answer, chat.messages)):
            self._note("without an answer are left out", place)
            return
        if any(message["role"] == "user" and not message["content"] for message in chat.messages):
            self._note("with an empty prompt are left out", place)
            return
        try:
            ids, trained = self.chat_tokens(chat)
        except (TemplateError, TypeError, ValueError) as error:
            raise InputError(f"{place}: the chat does not suit the model's template: {first_line(error)}") from error
        if not any(trained[1:]):
            raise InputError(f"{place}: the model's template marks no answer; give another with --model.chat_template")
        end = self.context + 1
        if not any(trained[1:end]):
            self._note(f"without an answer in their first {self.context} tokens (--data.context) are left out", place)
            return
        if any(trained[end:]):
            self._note(f"are cut after {self.context} tokens (--data.context)", place)
        end = max(k for k, flag in enumerate(trained[:end]) if flag) + 1
        self.chats += 1
        yield ids[:end], trained[:end]

    def _note(self, what: str, place: str) -> None:
        self._counts[what] += 1
        self._firsts.setdefault(what, place)
