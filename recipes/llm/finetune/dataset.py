"""The examples for training or for validation, as a data set of torch."""

from __future__ import annotations

from itertools import takewhile

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset
from typing_extensions import override

from ..._common.data_sharing import PAD
from .copies import Passages
from .stored import IGNORED, Examples, shifted

Batch = tuple[Tensor, ...]
"""Inputs and targets, shape (B, T). Packed rows also have the position of each token in its example."""
_SAMPLE_PROMPT = 16
"""Tokens of a text that a sample continues."""


class Split(Dataset[tuple[Tensor, Tensor]]):
    """Some of the examples, as inputs and targets; the index :data:`PAD` gives one without a loss.

    Args:
        examples: All of them.
        indices: Those of this split.
        without: Passages that are cut out of its blocks of text.
    """

    dopt_data_id: str | None = None

    def __init__(self, examples: Examples, indices: Tensor, without: Passages | None = None) -> None:
        self.examples = examples
        self.indices = indices
        self.targets = examples.targets[indices]
        self.fingerprint = examples.fingerprint(indices)
        self._without = without
        if without is not None:
            cut = without.counts[indices]
            if cut.any():
                self.targets -= cut
                self.fingerprint += f"-{int(cut.sum())}"

    def row(self, index: int) -> tuple[Tensor, Tensor]:
        """Return the tokens of an example, and the mark of each."""
        number = int(self.indices[index])
        ids, marks = self.examples.row(number)
        if self._without is None or not self._without.counts[number]:
            return ids, marks
        kept = self._without.outside(number, len(ids))
        return ids[kept], marks[kept]

    def prompt_and_answer(self, index: int) -> tuple[list[int], list[int]]:
        """Return a chat up to its first answer, and that answer; or the first tokens of a text, and its rest."""
        inputs, targets = self[index]
        first_trained = int((targets != IGNORED).nonzero()[0])
        length = first_trained + 1 if first_trained else _SAMPLE_PROMPT
        prompt = inputs[:length].tolist()
        following = targets[len(prompt) - 1 :].tolist()
        return prompt, list(takewhile(lambda token: token != IGNORED, following))

    def __len__(self) -> int:
        return len(self.indices)

    @override
    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        if index == PAD:
            return torch.tensor([0]), torch.tensor([IGNORED])
        return shifted(*self.row(index))


def collate(examples: list[tuple[Tensor, ...]]) -> Batch:
    """Make a batch that is padded on the right: a causal model then needs no attention mask."""
    columns = map(list, zip(*examples, strict=True))
    fillings = (0, IGNORED, 0)
    return tuple(pad_sequence(rows, True, filling) for rows, filling in zip(columns, fillings, strict=False))
