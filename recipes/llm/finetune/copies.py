"""Keep the text of validation out of training when documents occur several times.

Documents are joined into one stream of tokens, which is cut into blocks. Two copies of a document are cut at different places,
so the hashes of their blocks differ. This module compares the documents, and finds held-out passages in each of their copies.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from .stored import Examples


class Passages:
    """Ranges of tokens in the stream of some examples. The ranges may overlap."""

    def __init__(self, examples: Examples, starts: np.ndarray, ends: np.ndarray) -> None:
        order = starts.argsort()
        # An empty range comes first, so that each position has one before it. Then overlaps are trimmed.
        self._ends = np.maximum.accumulate(np.r_[0, ends[order]])
        self._starts = np.r_[0, np.maximum(starts[order], self._ends[:-1])]
        self._totals = np.cumsum(self._ends - self._starts)
        self._first, last = _targets(examples)
        self.counts = torch.from_numpy(self._before(last) - self._before(self._first))
        """For each example, the number of its targets within the passages."""

    def _before(self, positions: np.ndarray) -> np.ndarray:
        """Count the tokens of the passages that lie before each position."""
        previous = np.searchsorted(self._starts, positions, "right") - 1
        return np.asarray(self._totals[previous] - np.maximum(0, self._ends[previous] - positions))

    def outside(self, index: int, length: int) -> Tensor:
        """Return a mask of the ``length`` tokens of a block: its targets outside the passages, and the token before the first."""
        positions = self._first[index] + np.arange(length)
        is_outside = np.diff(self._before(positions)) == 0
        mask = np.r_[False, is_outside]
        mask[mask.argmax() - 1] = True
        return torch.from_numpy(mask)


def _targets(examples: Examples) -> tuple[np.ndarray, np.ndarray]:
    """Return where the targets of each example begin and end in the stream. A chat has none there."""
    sizes = (examples.targets * examples.is_block()).numpy()
    ends = 1 + np.cumsum(sizes)
    return ends - sizes, ends


class Copies:
    """The documents of some examples that occur more than once.

    Attributes:
        count: The number of documents that repeat an earlier one.
    """

    def __init__(self, examples: Examples) -> None:
        self._examples = examples
        hashes, lengths = examples.documents.T
        order = hashes.argsort(kind="stable")
        equal = np.diff(hashes[order]) == 0
        repeats = order[1:][equal]
        chosen = np.union1d(repeats, order[:-1][equal])
        self.count = len(repeats)
        self._hashes = hashes[chosen]
        self._ends = np.cumsum(lengths)[chosen]
        self._starts = self._ends - lengths[chosen]
        self._repeats = np.isin(chosen, repeats)

    def mostly_new(self) -> Tensor:
        """Return for each example whether at most half of it repeats earlier documents."""
        repeated = Passages(self._examples, self._starts[self._repeats], self._ends[self._repeats])
        return 2 * repeated.counts <= self._examples.targets

    def of(self, held_out: Tensor) -> Passages:
        """Find the text of the held-out examples in all copies of their documents."""
        # Each part is the hash of a document, and a range of tokens within that document.
        parts = set()
        firsts, lasts = _targets(self._examples)
        chosen = held_out.numpy()
        for first, last in zip(firsts[chosen], lasts[chosen], strict=True):
            overlapping = range(np.searchsorted(self._ends, first, "right"), np.searchsorted(self._starts, last))
            for k in overlapping:
                start = self._starts[k]
                parts.add((self._hashes[k], max(first, start) - start, min(last, self._ends[k]) - start))
        order = self._hashes.argsort()
        hashes = self._hashes[order]
        ranges = [np.empty((0, 2), np.int64)]
        for document, begin, end in parts:
            copies = order[np.searchsorted(hashes, document) : np.searchsorted(hashes, document, "right")]
            ranges.append(self._starts[copies, None] + [begin, end])
        return Passages(self._examples, *np.concatenate(ranges).T)
