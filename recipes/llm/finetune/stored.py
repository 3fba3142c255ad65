"""Tokenized examples in a folder: written once, then mapped into memory."""

from __future__ import annotations

import hashlib
import json
import os
import struct
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

IGNORED = -100
"""The target of a position without a loss."""

_TOKENS = "tokens.bin"
_INDEX = "index.bin"
"""For each example, five 64-bit integers: its end in the file of tokens, its length, its target and its two hashes."""
_ABOUT = "about.json"
DOCUMENTS = "documents.bin"
"""For each document in the blocks of text, in their order: its hash and its number of tokens, as 64-bit integers."""


class Example(NamedTuple):
    """One example, to be stored.

    Attributes:
        ids: Its tokens.
        marks: A byte for each token: whether it is trained on, or its segment in a pair of texts. Empty if all are trained on.
        target: The number of tokens with a loss, or the number of its class.
        digest: Eight bytes of a hash.
        prompt: The same for what precedes the first answer of a chat.
    """

    ids: np.ndarray
    marks: bytes
    target: int
    digest: bytes
    prompt: bytes = b""


def write(folder: Path, examples: Iterable[Example], vocab_size: int, about: Callable[[], dict[str, Any]]) -> None:
    """Write examples into an empty folder, and then the JSON values of ``about()``."""
    dtype = "<u2" if vocab_size <= 1 << 16 else "<i4"
    with (folder / _TOKENS).open("wb") as tokens, (folder / _INDEX).open("wb") as index:
        end = 0
        for example in examples:
            end += tokens.write(example.ids.astype(dtype).tobytes() + example.marks)
            hashes = example.digest + (example.prompt or example.digest)
            index.write(struct.pack("<3q", end, len(example.ids), example.target) + hashes)
        sizes = {_TOKENS: end, _INDEX: index.tell()}
        if (folder / DOCUMENTS).exists():
            sizes[DOCUMENTS] = (folder / DOCUMENTS).stat().st_size
        for file in (tokens, index):
            file.flush()
            os.fsync(file.fileno())
    # This file comes last, since `is_whole` trusts the sizes in it.
    (folder / _ABOUT).write_text(json.dumps({**about(), "dtype": dtype, "sizes": sizes}), encoding="utf-8")


def is_whole(folder: Path) -> bool:
    """Check that a folder has all that :func:`write` has written."""
    try:
        sizes = json.loads((folder / _ABOUT).read_bytes())["sizes"]
        return all((folder / name).stat().st_size == size for name, size in sizes.items())
    except (OSError, ValueError):
        return False


def shifted(ids: Tensor, trained: Tensor) -> tuple[Tensor, Tensor]:
    """Return the inputs and the targets, which are the next tokens or :data:`IGNORED`."""
    return ids[:-1], ids[1:].where(trained[1:].bool(), IGNORED)


class Examples:
    """The examples of a folder. They stay readable when the folder is removed.

    Attributes:
        about: As it was written.
        targets: For each example, the number of tokens with a loss, or the number of its class.
        lengths: For each example, the number of its tokens.
        digests: For each example, a hash of its tokens; the examples of one chat share theirs.
        prompts: For each example, a hash of the prompt of its chat, or else its digest.
        documents: See :data:`DOCUMENTS`, shape (N, 2).
    """

    def __init__(self, folder: Path) -> None:
        self.about: dict[str, Any] = json.loads((folder / _ABOUT).read_bytes())
        self._tokens = np.memmap(folder / _TOKENS, np.uint8, "r")
        index = torch.from_numpy(np.fromfile(folder / _INDEX, "<i8").reshape(-1, 5))
        self._ends, self.lengths, self.targets, self.digests, self.prompts = index.T.contiguous()
        self.documents: np.ndarray = np.empty((0, 2), "<i8")
        if self.about["sizes"].get(DOCUMENTS):
            self.documents = np.memmap(folder / DOCUMENTS, "<i8", "r").reshape(-1, 2)

    def is_block(self) -> Tensor:
        """Return for each example whether it is a block of text. Only those are stored without marks."""
        sizes = self._ends.diff(prepend=self._ends.new_zeros(1))
        return sizes.eq(self.lengths * np.dtype(self.about["dtype"]).itemsize)

    def __len__(self) -> int:
        return len(self.targets)

    def row(self, index: int) -> tuple[Tensor, Tensor]:
        """Return the tokens of an example, and the mark of each."""
        start = int(self._ends[index - 1]) if index else 0
        content = self._tokens[start : int(self._ends[index])].tobytes()
        ids = np.frombuffer(content, self.about["dtype"], int(self.lengths[index]))
        marks = list(content[ids.nbytes :])
        if not marks:  # a block of text, with a loss for each token
            marks = [1] * len(ids)
        return torch.from_numpy(ids.astype(np.int64)), torch.tensor(marks)

    def of_prompts(self, candidates: Tensor, count: int) -> Tensor:
        """Choose about ``count`` of some digests, such that the chats with one prompt are chosen together or not at all.

        The first chat stands for its prompt. A prompt with very many chats, such as a greeting, is not chosen.
        """
        firsts = np.unique(self.digests, return_index=True)[1]
        firsts = np.sort(firsts[np.isin(self.digests[firsts], candidates)])
        prompts, leaders, sizes = np.unique(self.prompts[firsts], return_index=True, return_counts=True)
        if len(prompts) < 2:
            return candidates[:count]
        order = self.digests[firsts[leaders]].argsort().numpy()
        order = order[sizes[order] <= max(count, sizes.min())]
        chosen = order[sizes[order].cumsum() - sizes[order] < count]
        return self.digests[np.isin(self.prompts, prompts[chosen])]

    def fingerprint(self, indices: Tensor) -> str:
        """Return a hash of some examples, in their order."""
        return hashlib.sha256(self.digests[indices].numpy().tobytes()).hexdigest()[:16]
