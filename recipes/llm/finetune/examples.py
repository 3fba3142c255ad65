"""Tokenize texts into full blocks, and each chat into an example of its own."""

from __future__ import annotations

import hashlib
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from typing_extensions import override

from lightning_dopt.files import first_line

from ..._common.errors import InputError
from . import parallel, stored
from .chats import ChatTokens, Draft, LostError, Tokens, UnspellableError, is_answer
from .encoding import Encoder
from .parallel import Placed
from .pretrained import Tokenization
from .records import Chat, Text
from .stored import Example

_MESSAGE_KEYS = ("role", "content", "weight", "reasoning_content", "tool_calls", "tool_call_id")


class Maker:
    """Tokenizes records on all cores, and counts what it has to cut or leave out.

    Args:
        model: Has the tokenizer.
        context: The largest number of inputs in an example.
    """

    def __init__(self, model: Tokenization, context: int) -> None:
        self.model = model
        self.tokenizer = model.tokenizer
        self.context = context
        self.encoder = Encoder(model.tokenizer)
        self._noted: list[tuple[str, str, str]] = []
        self._counts: Counter[tuple[str, str]] = Counter()
        self._first_places: dict[tuple[str, str], str] = {}

    def write(
        self,
        records: Iterable[Placed],
        folder: Path,
        source: str,
        more: Callable[[], dict[str, Any]] = dict,
        faults: Iterable[str] = (),
    ) -> None:
        """Write the examples of records.

        Args:
            records: Each after its place.
            folder: An empty one.
            source: Names the records in messages.
            more: Returns further entries of :attr:`Examples.about`, when all is read.
            faults: Explain it if there is nothing to train on.

        Raises:
            InputError: a record cannot be read or does not fit the model, or none has something to train on.
        """
        examples = self._examples(self._tokenize_all(records), folder)
        first = next(examples, None)
        if first is None:
            raise InputError("; ".join([f"{source}: has nothing to train on", *self._notes(), *faults]))
        largest = max(self.tokenizer.get_vocab().values())
        stored.write(folder, chain([first], examples), largest + 1, lambda: self._about() | more())

    def _tokenize_all(self, records: Iterable[Placed]) -> Iterator[Any]:
        for made, noted in parallel.mapped(self._tokenize_batch, records):
            for kind, what, place in noted:
                self._counts[kind, what] += 1
                self._first_places.setdefault((kind, what), place)
            yield from made

    def _tokenize_batch(self, records: list[Placed]) -> tuple[list[Any], list[tuple[str, str, str]]]:
        """Return the tokenized records and the notes about them. A worker runs this, and can report only through the result."""
        self._noted = []
        order = {place: k for k, (place, _) in enumerate(records)}
        return self._tokenized(records), sorted(self._noted, key=lambda note: order[note[2]])

    def _tokenized(self, records: list[Placed]) -> list[Any]:
        """Tokenize some records, in any process."""
        raise NotImplementedError

    def _examples(self, made: Iterator[Any], folder: Path) -> Iterator[Example]:
        """Turn the results of :meth:`_tokenized` into examples, in the main process. Further files go into the folder."""
        raise NotImplementedError

    def _about(self) -> dict[str, Any]:
        return {"notes": self._notes()}

    def _notes(self) -> list[str]:
        return [
            f"{count} {kind}(s) {what}; the first is at {self._first_places[kind, what]}"
            for (kind, what), count in self._counts.items()
        ]

    def _note(self, what: str, place: str, kind: str = "chat") -> None:
        self._noted.append((kind, what, place))

    def _embedded(self, ids: list[int], place: str) -> np.ndarray:
        """Return tokens as an array, and refuse those that the model has no embedding for."""
        size = self.model.vocab_size
        if size is not None and ids and max(ids) >= size:
            token = self.tokenizer.convert_ids_to_tokens(max(ids))
            raise InputError(
                f"{place}: the tokenizer gives {token!r} the number {max(ids)}, but {self.model.name} has {size} embeddings: "
                "save the model after resize_token_embeddings(len(tokenizer)), or for llm/pretrain raise vocab_size in "
                "--model.config"
            )
        return np.array(ids, "<i4")


class CausalMaker(Maker):
    """Makes examples of at most ``context + 1`` tokens for a causal language model.

    Args:
        model: Has the tokenizer.
        context: The largest number of inputs in an example.
        private: Each chat must be one example, since differential privacy protects examples.
    """

    def __init__(self, model: Tokenization, context: int, private: bool = False) -> None:
        super().__init__(model, context)
        self.private = private
        self.chat_tokens = ChatTokens(model.tokenizer, context + 1)
        self._chats = 0

    @override
    def _tokenized(self, records: list[Placed]) -> list[np.ndarray | list[Example]]:
        # All chats are written before any is tokenized, since alternating between Jinja and the tokenizer is much slower.
        drafts = [self._drafts(each, place) if isinstance(each, Chat) else [] for place, each in records]
        tokens = iter(self.chat_tokens.tokens(list(chain.from_iterable(drafts))))
        return [
            list(self._chat(list(islice(tokens, len(own))), place))
            if isinstance(each, Chat)
            else self._text(each, place)
            for (place, each), own in zip(records, drafts, strict=True)
        ]

    @override
    def _examples(self, made: Iterator[np.ndarray | list[Example]], folder: Path) -> Iterator[Example]:
        with (folder / stored.DOCUMENTS).open("wb") as documents:
            yield from self._packed(made, documents)

    def _packed(self, made: Iterator[np.ndarray | list[Example]], documents: BinaryIO) -> Iterator[Example]:
        """Yield the examples of chats, and blocks of the joined texts.

        Blocks overlap by one token, so that each token but the first is a target once.
        """
        packed = np.empty(0, "<i4")
        for each in made:
            if isinstance(each, list):
                if each:
                    self._chats += 1
                yield from each
                continue
            if len(each):
                documents.write(hashlib.sha256(each.tobytes()).digest()[:8] + len(each).to_bytes(8, "little"))
            packed = np.concatenate([packed, each])
            while len(packed) > self.context:
                yield _block(packed[: self.context + 1])
                packed = packed[self.context :]
        if len(packed) > 1:
            yield _block(packed)

    @override
    def _about(self) -> dict[str, Any]:
        return super()._about() | {"chats": self._chats}

    def _text(self, text: Text, place: str) -> np.ndarray:
        """Tokenize a text. It has one start and one end token, also if it was written with them."""
        tokenizer = self.tokenizer
        if not text.text:
            self._note("that are empty are left out", place, "text")
            return self._embedded([], place)
        content = text.text
        while text.ends and content.rstrip().endswith(tokenizer.eos_token):
            content = content.rstrip().removesuffix(tokenizer.eos_token)
        if text.starts and tokenizer.bos_token and content.lstrip().startswith(tokenizer.bos_token):
            content = content.lstrip()
        ids = self._continuation(text.before, content) if text.before else self._encode(content, text.starts)
        while ids[:2] == [tokenizer.bos_token_id] * 2:
            del ids[0]
        if ids[-1:] == [tokenizer.eos_token_id] and not content.endswith(tokenizer.eos_token):
            ids.pop()  # the tokenizer has added it
        if tokenizer.unk_token_id in ids and tokenizer.unk_token not in content:
            self._note("have characters that the tokenizer lacks", place, "text")
        if text.ends:
            ids.append(tokenizer.eos_token_id)
        return self._embedded(ids, place)

    def _continuation(self, before: str, text: str) -> list[int]:
        """Return the tokens that a text has after ``before``, unless one token spans both."""
        known = self._encode(before, special=False)
        ids = self._encode(before + text, special=False)
        if ids[: len(known)] == known:
            return ids[len(known) :]
        return self._encode(text, special=False)

    def _encode(self, text: str, special: bool) -> list[int]:
        """Tokenize a text, with or without the special tokens around it."""
        return self.encoder.each([(text,)], special)[0].ids

    def _chat(self, tokens: list[Tokens | None], place: str) -> Iterator[Example]:
        whole = list(filter(None, tokens))
        if len(whole) < len(tokens):
            self._note("with characters in an answer that the tokenizer lacks are left out", place)
            return
        if self.private and len(whole) > 1:
            raise InputError(
                f"{place}: the model's template loses a part of an earlier answer, and a private run needs one example for each "
                'chat: set "weight": 0 on earlier answers, or use a different --model.chat_template'
            )
        end = self.context + 1
        kept = [(ids, trained) for ids, trained in whole if any(trained[1:end])]
        if whole and not kept:
            self._note(f"without an answer in their first {self.context} tokens (--data.context) are left out", place)
        elif any(any(trained[end:]) for _, trained in whole):
            self._note(f"are cut after {self.context} tokens (--data.context)", place)
        cut = [_up_to_last_answer(ids[:end], trained[:end]) for ids, trained in kept]
        digest = _hash_of(cut)
        prompt = _hash_of([(ids[: trained.index(True, 1)], []) for ids, trained in cut[:1]])
        for ids, trained in cut:
            stop = self._stop(ids)
            marks = bytes(trained + [True] * len(stop))
            yield Example(self._embedded(ids + stop, place), marks, sum(marks[1:]), digest, prompt)

    def _drafts(self, chat: Chat, place: str) -> list[Draft]:
        from jinja2 import TemplateError

        if not any(map(is_answer, chat.messages)):
            self._note("without an answer are left out", place)
            return []
        if any(message["role"] == "user" and not message["content"] for message in chat.messages):
            self._note("with an empty prompt are left out", place)
            return []
        try:
            drafts = self.chat_tokens.drafts(chat)
        except UnspellableError as error:
            self._note(f"with {error} are left out", place)
            return []
        except LostError as error:
            raise InputError(
                f"{place}: the model's template {error}; use a different --model.name or --model.chat_template"
            ) from error
        except (TemplateError, TypeError, ValueError) as error:
            raise InputError(f"{place}: the chat does not fit the model's template: {first_line(error)}") from error
        source = self.chat_tokens.template_for(chat).source
        if chat.tools and "tools" not in source:
            self._note("have 'tools', which the model's template does not use", place)
        others = {key for message in chat.messages if message["role"] != "tool" for key in message}
        for key in sorted(others.difference(_MESSAGE_KEYS)):
            if key not in source:
                self._note(f"have messages with {key!r}, which the model's template does not use", place)
        return drafts

    def _stop(self, ids: list[int]) -> list[int]:
        """Return the token that an adapter must also learn after an answer, since its pretrained model stops at no other."""
        stops = self.model.stops
        if not self.model.adapter or not stops or ids[-1] in stops or len(ids) > self.context:
            return []
        if self.tokenizer.eos_token_id in stops:
            return [self.tokenizer.eos_token_id]
        return [stops[0]]


def _block(ids: np.ndarray) -> Example:
    all_trained = b"\1" * len(ids)
    digest = hashlib.sha256(ids.tobytes() + all_trained).digest()[:8]
    return Example(ids, marks=b"", target=len(ids) - 1, digest=digest)


def _up_to_last_answer(ids: list[int], trained: list[bool]) -> Tokens:
    end = len(trained) - trained[::-1].index(True)
    return ids[:end], trained[:end]


def _hash_of(examples: list[Tokens]) -> bytes:
    content = b"".join(struct.pack(f"<{len(ids)}i", *ids) + bytes(trained) for ids, trained in examples)
    return hashlib.sha256(content).digest()[:8]
