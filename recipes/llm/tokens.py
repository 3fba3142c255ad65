"""Text that was turned into tokens before: two files of integers, mapped into memory."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor

from lightning_dopt.files import FileError
from lightning_dopt.tools import check_choice, check_int

from .data import ByteWindows, WindowData
from .token_types import TYPES, TokenType, read_tokens

_CHECKED = 2**26
"""Tokens at the start of a file that are checked before training; later ones are when they are fetched."""


class TokenWindows(ByteWindows):
    """Windows of tokens of any integer type, fetched as int64.

    Args:
        text: The tokens.
        context: Tokens of input per window.
        mixed: See :class:`ByteWindows`.
        owner: The option with the file, for messages.
        vocabulary: The number of tokens, if it is known.

    Raises:
        FileError: a token is negative or beyond the vocabulary; also when it is fetched.
    """

    def __init__(self, text: Tensor, context: int, mixed: bool, owner: str, vocabulary: int | None) -> None:
        super().__init__(text, context, mixed)
        self.owner, self.vocabulary = owner, vocabulary
        first = text[:_CHECKED].numpy()
        for place in (int(first.argmin()), int(first.argmax())):
            self._check(int(first[place]), place)

    def __getitems__(self, indices: list[int]) -> Tensor:
        """One batch, shape (len(indices), context + 1)."""
        places = (self._starts[torch.tensor(indices)][:, None] + self._offsets).numpy()
        batch = self.text.numpy()[places].astype("int64")  # torch cannot index unsigned types
        for extreme in (batch.argmin(), batch.argmax()):
            self._check(int(batch.flat[extreme]), int(places.flat[extreme]))
        return torch.from_numpy(batch)

    def _check(self, token: int, place: int) -> None:
        if token < 0:
            raise FileError(f"{self.owner}: the token at position {place} is {token}; is the type unsigned?")
        if self.vocabulary is not None and token >= self.vocabulary:
            raise FileError(
                f"{self.owner}: the token at position {place} is {token}, beyond the vocabulary of {self.vocabulary}; "
                "use the tokenizer's vocabulary size for the model, or name the file's type with dtype"
            )


class TokenFiles(WindowData):
    """Windows of tokens from ``.npy`` files, or from files that hold nothing but little-endian integers.

    Any tokenizer makes them: ``numpy.save("train.npy", numpy.array(ids, dtype="uint32"))``. Files are mapped, not read,
    unless they are compressed. Each worker trains on its own windows, in random order; validation windows are shared out
    by Lightning. Batches are int64.

    Args:
        train: file of training tokens.
        val: file of validation tokens.
        context: tokens of input per sample.
        batch_size: samples per worker and step.
        seed: of the partition and the shuffles.
        num_workers: loader processes.
        dtype: type of the tokens in files that do not name it. ``None`` means ``uint16``, and refuses files that look
            like another type.
        vocabulary: number of tokens; ``None`` takes the model's, if it has ``hparams.vocabulary`` or an ``embedding``.

    Raises:
        FileNotFoundError: in ``setup``, no such file.
        ValueError: an argument out of range, or, in ``setup``, a file too short for one window, of an unknown type, or
            with tokens beyond the vocabulary.
    """

    def __init__(
        self,
        train: str = "data/train.bin",
        val: str = "data/val.bin",
        context: int = 256,
        batch_size: int = 64,
        seed: int = 0,
        num_workers: int = 0,
        *,
        dtype: TokenType | None = None,
        vocabulary: int | None = None,
    ) -> None:
        super().__init__(context, batch_size, seed, num_workers)
        self.dtype = None if dtype is None else check_choice("TokenFiles", "dtype", dtype, TYPES)
        self.vocabulary = None if vocabulary is None else check_int("TokenFiles", "vocabulary", vocabulary, 1)
        self.train, self.val = train, val

    def setup(self, stage: str) -> None:
        """Map the files, unless that is done.

        Raises:
            FileNotFoundError: no such file.
            ValueError: a file too short for one window, of an unknown type, or with tokens beyond the vocabulary.
        """
        if self._train is None:
            train = self._windows("train", self.train)
            self._val = self._windows("val", self.val)
            self._train = train

    def _windows(self, option: str, path: str) -> TokenWindows:
        owner, file = f"TokenFiles({option}={path!r})", Path(path).expanduser()
        if not file.is_file():
            raise FileNotFoundError(f"{owner}: no such file")
        try:
            tokens = read_tokens(file, self.dtype, self.context + 1)
        except ValueError as error:
            raise FileError(f"{owner}: {error}") from error
        vocabulary = self.vocabulary or self._vocabulary_of_model()
        return TokenWindows(torch.from_numpy(tokens), self.context, option == "val", owner, vocabulary)

    def _vocabulary_of_model(self) -> int | None:
        module = getattr(self.trainer, "lightning_module", None)
        rows = getattr(getattr(module, "embedding", None), "num_embeddings", None)
        size = getattr(module, "hparams", {}).get("vocabulary", rows)
        return size if isinstance(size, int) else rows
