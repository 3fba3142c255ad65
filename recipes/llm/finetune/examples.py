"""Tokenize files into a table of ``datasets``, which stays on the disk: texts in full blocks, and a row for each chat."""

from __future__ import annotations

import hashlib
import tempfile
import warnings
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_dopt.files import first_line

from ...sites import InputError
from .chats import ChatTokens, LostError, Tokens, UnspellableError, is_answer
from .pretrained import Tokenization
from .records import Chat, Record, Text

IGNORED = -100
"""The target of a position without a loss."""

_MESSAGE_KEYS = ("role", "content", "weight", "reasoning_content", "tool_calls", "tool_call_id")


@dataclass
class Examples:
    """Tokenized examples.

    Attributes:
        table: A ``datasets.Dataset`` with ``ids`` and, for each token, whether it is ``trained`` on.
        targets: For each example, the number of tokens with a loss.
        lengths: For each example, the number of its inputs.
        digests: For each example, a hash of its tokens; the examples of one chat share theirs.
        chats: The number of chats among them.
        notes: What was cut or left out, and why.
    """

    table: Any
    targets: Tensor
    lengths: Tensor
    digests: Tensor
    chats: int
    notes: list[str]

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


def tokenize(
    records: Iterable[tuple[str, Record]], model: Tokenization, context: int, source: str, *, private: bool = False
) -> Examples:
    """Tokenize texts and chats.

    Args:
        records: Each after its place.
        model: Has the tokenizer.
        context: The largest number of inputs in an example.
        source: Names the records in messages.
        private: Each chat must be one example, since differential privacy protects examples.

    Raises:
        InputError: a record cannot be read or does not suit the model, or none has a token to train on.
    """
    import datasets
    from datasets.arrow_writer import ArrowWriter
    from datasets.features import Features, Sequence, Value

    maker = _Maker(model, context, private)
    features = Features({"ids": Sequence(Value("int32")), "trained": Sequence(Value("bool"))})
    targets, lengths, digests = array("q"), array("q"), bytearray()
    with tempfile.TemporaryDirectory(
        ignore_cleanup_errors=True
    ) as folder:  # the table maps the file, and outlives its name
        with ArrowWriter(features=features, path=f"{folder}/examples.arrow") as writer:
            for ids, trained, digest in maker.examples(records):
                writer.write({"ids": ids, "trained": trained})
                targets.append(sum(trained[1:]))
                lengths.append(len(ids) - 1)
                digests += digest
            writer.finalize()
        if not targets:
            raise InputError("; ".join([f"{source}: has nothing to train on", *maker.notes()]))
        table = datasets.Dataset.from_file(f"{folder}/examples.arrow")
    for note in maker.notes():
        warnings.warn(note, stacklevel=1)  # on every rank, since each may have its own files
    hashes = torch.tensor(np.frombuffer(digests, "<i8"))
    return Examples(table, torch.tensor(targets), torch.tensor(lengths), hashes, maker.chats, maker.notes())


class _Example(NamedTuple):
    ids: list[int]
    trained: list[bool]
    digest: bytes


class _Maker:
    """Makes examples of at most ``context + 1`` tokens, and counts what it has to cut or leave out."""

    def __init__(self, model: Tokenization, context: int, private: bool) -> None:
        self.model, self.tokenizer, self.context, self.private = model, model.tokenizer, context, private
        self.chat_tokens = ChatTokens(model.tokenizer)
        self.chats = 0
        self._counts: Counter[tuple[str, str]] = Counter()
        self._firsts: dict[tuple[str, str], str] = {}

    def notes(self) -> list[str]:
        return [
            f"{count} {kind}(s) {what}; the first is at {self._firsts[kind, what]}"
            for (kind, what), count in self._counts.items()
        ]

    def examples(self, records: Iterable[tuple[str, Record]]) -> Iterator[_Example]:
        """Blocks of text overlap by one token, so that each token but the first is a target once."""
        packed: list[int] = []
        for place, record in records:
            if isinstance(record, Chat):
                yield from self._chat(record, place)
                continue
            packed += self._text(record, place)
            full = max(0, len(packed) - 1) // self.context
            for start in range(0, full * self.context, self.context):
                yield _block(packed[start : start + self.context + 1])
            del packed[: full * self.context]
        if len(packed) > 1:
            yield _block(packed)

    def _text(self, text: Text, place: str) -> list[int]:
        """Tokenize a text. It has one start and one end token, also if it was written with them."""
        tokenizer = self.tokenizer
        if not text.text:
            self._note("that are empty are left out", place, "text")
            return []
        content = text.text
        while text.ends and content.rstrip().endswith(tokenizer.eos_token):
            content = content.rstrip().removesuffix(tokenizer.eos_token)
        if text.starts and tokenizer.bos_token and content.lstrip().startswith(tokenizer.bos_token):
            content = content.lstrip()
        ids = list(tokenizer(content, add_special_tokens=text.starts, verbose=False)["input_ids"])
        while ids[:2] == [tokenizer.bos_token_id] * 2:
            del ids[0]
        if ids[-1:] == [tokenizer.eos_token_id] and not content.endswith(tokenizer.eos_token):
            ids.pop()  # the tokenizer has added it
        if tokenizer.unk_token_id in ids and tokenizer.unk_token not in content:
            self._note("have characters that the tokenizer lacks", place, "text")
        return self._embedded([*ids, tokenizer.eos_token_id] if text.ends else ids, place)

    def _chat(self, chat: Chat, place: str) -> Iterator[_Example]:
        if not any(map(is_answer, chat.messages)):
            self._note("without an answer are left out", place)
            return
        if any(message["role"] == "user" and not message["content"] for message in chat.messages):
            self._note("with an empty prompt are left out", place)
            return
        whole = self._tokens(chat, place)
        if self.private and len(whole) > 1:
            raise InputError(
                f"{place}: the model's template loses a part of an earlier answer, and a private run needs one example for each "
                'chat: give earlier answers "weight": 0, or take another --model.chat_template'
            )
        end = self.context + 1
        kept = [(ids, trained) for ids, trained in whole if any(trained[1:end])]
        if whole and not kept:
            self._note(f"without an answer in their first {self.context} tokens (--data.context) are left out", place)
        elif any(any(trained[end:]) for _, trained in whole):
            self._note(f"are cut after {self.context} tokens (--data.context)", place)
        self.chats += bool(kept)
        cut = [_up_to_last_answer(ids[:end], trained[:end]) for ids, trained in kept]
        digest = _digest(cut)
        for ids, trained in cut:
            stop = self._stop(ids)
            yield _Example(self._embedded(ids + stop, place), trained + [True] * len(stop), digest)

    def _tokens(self, chat: Chat, place: str) -> list[Tokens]:
        from jinja2 import TemplateError

        try:
            examples = self.chat_tokens(chat)
        except UnspellableError as error:
            self._note(f"with {error} are left out", place)
            return []
        except LostError as error:
            raise InputError(
                f"{place}: the model's template {error}; take another --model.name or --model.chat_template"
            ) from error
        except (TemplateError, TypeError, ValueError) as error:
            raise InputError(f"{place}: the chat does not suit the model's template: {first_line(error)}") from error
        source = (self.chat_tokens.tool_template if chat.tools else self.chat_tokens.template).source
        if chat.tools and "tools" not in source:
            self._note("have 'tools', which the model's template does not use", place)
        others = {key for message in chat.messages if message["role"] != "tool" for key in message}
        for key in sorted(others.difference(_MESSAGE_KEYS)):
            if key not in source:
                self._note(f"have messages with {key!r}, which the model's template does not use", place)
        return examples

    def _stop(self, ids: list[int]) -> list[int]:
        """Return the token that an adapter must also learn after an answer, since its pretrained model stops at no other."""
        stops = self.model.stops
        if not self.model.adapter or not stops or ids[-1] in stops or len(ids) > self.context:
            return []
        return [self.tokenizer.eos_token_id if self.tokenizer.eos_token_id in stops else stops[0]]

    def _embedded(self, ids: list[int], place: str) -> list[int]:
        size = self.model.vocab_size
        if size is not None and ids and max(ids) >= size:
            token = self.tokenizer.convert_ids_to_tokens(max(ids))
            raise InputError(
                f"{place}: the tokenizer gives {token!r} the number {max(ids)}, but {self.model.name} has {size} embeddings: "
                "save the model after resize_token_embeddings(len(tokenizer))"
            )
        return ids

    def _note(self, what: str, place: str, kind: str = "chat") -> None:
        self._counts[kind, what] += 1
        self._firsts.setdefault((kind, what), place)


def _block(ids: list[int]) -> _Example:
    trained = [True] * len(ids)
    return _Example(ids, trained, _digest([(ids, trained)]))


def _up_to_last_answer(ids: list[int], trained: list[bool]) -> Tokens:
    end = max(k for k, flag in enumerate(trained) if flag) + 1
    return ids[:end], trained[:end]


def _digest(examples: list[Tokens]) -> bytes:
    content = b"".join(np.array(ids, "<i4").tobytes() + bytes(trained) for ids, trained in examples)
    return hashlib.sha256(content).digest()[:8]
