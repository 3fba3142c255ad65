"""Tokenize through the backend of a fast tokenizer, since the wrapper of ``transformers`` takes longer than a short text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple


class Encoded(NamedTuple):
    """What is used of an ``Encoding`` of ``tokenizers``."""

    ids: list[int]
    type_ids: Sequence[int]
    offsets: Sequence[tuple[int, int]]


class Encoder:
    """Gives the tokens that calling a tokenizer gives. Its backend is used once both have agreed on a text."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._backend: Any = getattr(tokenizer, "backend_tokenizer", None)
        self._agrees: dict[tuple[bool, bool], bool] = {}

    def each(self, inputs: Sequence[Sequence[str]], special: bool, offsets: bool = False) -> list[Encoded]:
        """Tokenize texts and pairs of texts, with or without the special tokens around them. Offsets cost much time."""
        encode = getattr(self._backend, "encode_batch" if offsets else "encode_batch_fast", None)
        plain = [texts[0] if len(texts) == 1 else tuple(texts) for texts in inputs]
        kind = special, offsets
        # A call of the wrapper also removes what an earlier one has set in the backend.
        if encode and inputs and (kind not in self._agrees or self._backend.truncation or self._backend.padding):
            first = self._called(inputs[0], special, offsets)
            self._agrees[kind] = first.ids == encode(plain[:1], add_special_tokens=special)[0].ids
        if encode and self._agrees.get(kind):
            encoded: list[Encoded] = encode(plain, add_special_tokens=special)
            return encoded
        return [self._called(texts, special, offsets) for texts in inputs]

    def _called(self, texts: Sequence[str], special: bool, offsets: bool) -> Encoded:
        found = self._tokenizer(*texts, add_special_tokens=special, return_offsets_mapping=offsets, verbose=False)
        return Encoded(list(found["input_ids"]), found.get("token_type_ids", ()), found.get("offset_mapping", ()))
