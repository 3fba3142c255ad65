"""Count the values in the columns of some rows, and tell by them which columns have splits."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from .splits import split_of

OTHER = "..."
"""Stands for a value that is no name: a list, a long text, or one among too many."""
_LONGEST = 60
_MOST = 2000
_FEW = 32
"""The values of a column by which it is judged to have no splits, unless its name suggests them."""
_SPLIT = re.compile(r"(?i).*split[\W_]?(id|no|name|type|\d+)?")
_SET = re.compile(r"(?i)(sub)?set|partition")
_MAY_BE_SET = re.compile(r"(?i)(data|sub)?_?sets?|partition|fold|usage|stage|phase")
_CODE = re.compile(r"(?i)[0-3]|tr|va|te")
_AROUND_FLAG = re.compile(r"(?i)^(is|in|for|used?[\W_]?(for|in|as))|image|img|flag|mask")
_YES = re.compile(r"(?i)1([.,]0+)?|true|yes|[tyx✓✔]")
_NAME = re.compile(r"[^\W\d_]{2}")
_NO = re.compile(r"(?i)0([.,]0+)?|false|no|[fn-]")


class Marks(NamedTuple):
    """The cells that put a row into a split."""

    cells: Sequence[Sequence[str]] = ()
    """A column, a value and the split. The first that a row has counts."""
    rest: str = ""
    """The split of the other rows; empty if the columns say nothing about them."""
    splits: Sequence[str] = ("train",)
    """All that have rows."""

    def split_in(self, row: Mapping[str, Any]) -> str:
        """Return the split of a row."""
        names = {name for column, *_ in self.cells for name in (column, column.partition(".")[0])}
        own = cells_of({name: row[name] for name in names if name in row})
        return next((split for column, value, split in self.cells if own.get(column) == value), self.rest)


class Survey:
    """The number of rows with each value in each column. Of most numbers and free texts only the first few are counted.

    Args:
        rows: The first ones.
        words: A column with one of these in its name is counted to its end.
    """

    def __init__(self, rows: Iterable[Mapping[str, Any]] = (), words: Iterable[str] = ()) -> None:
        self.rows = 0
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._words = re.compile("|".join(re.escape(letters(word)) for word in words) or "$^")
        self._seen: set[str] = set()
        self._dropped: set[str] = set()
        self._header: tuple[tuple[str, ...], int] = ((), 0)
        self._followed: list[str] = []
        """The columns of the last row that are still counted. Most rows have the same."""
        self._filled: defaultdict[str, int] = defaultdict(int)
        # Each row has a hash, so equal sums mean equal rows.
        self._sums: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._total = 0
        for row in rows:
            self.add(row)

    @property
    def empty(self) -> set[str]:
        """The columns without any value."""
        return {name for name in self._seen if name not in self.counts}

    def add(self, row: Mapping[str, Any]) -> None:
        """Count the values of a further row."""
        if (header := (tuple(row), len(self._dropped))) != self._header:
            self._header = header
            self._followed = [name for name in row if name not in self._dropped]
        followed = {name: row[name] for name in self._followed}
        if not self._seen.issuperset(followed):
            self._seen.update(name for name, value in followed.items() if not isinstance(value, dict))
        cells = cells_of(followed)
        if not cells and not any(cells_of({name: value}) for name, value in row.items()):
            return
        self.rows += 1
        code = hash(str(self.rows))
        self._total += code
        for column, cell in cells.items():
            counts = self.counts[column]
            value = cell if len(counts) < _MOST else OTHER
            counts[value] += 1
            self._sums[column][value] += code
            self._filled[column] += 1
            if self._filled[column] == _FEW and self._is_irrelevant(column):
                self._dropped.add(column)

    def _is_irrelevant(self, column: str) -> bool:
        """Check that a column has only numbers, lists or unique texts, and that nothing in it suggests splits or labels."""
        counts = self.counts[column]
        is_named = _SPLIT.fullmatch(column) or _MAY_BE_SET.fullmatch(column) or _split_of_flag(column)
        if is_named or self._words.search(letters(column)):
            return False
        names = list(filter(_NAME.search, counts))
        return (not names or len(counts) == _FEW) and not any(map(split_of, names))

    def groups(self, column: str) -> set[int]:
        """Return a value that is equal for the columns that sort the rows alike."""
        return set(self._sums[column].values())

    def trained(self, marks: Marks) -> int:
        """Return a value that is equal for the marks that leave the same rows for training."""
        sums = [(split_of(split), self._sums[column][value]) for column, value, split in marks.cells]
        rest = 0 if marks.rest else self._total - sum(own for _, own in sums)
        return rest + sum(own for kind, own in sums if kind == "train")

    def flagged(self, column: str) -> str | None:
        """Return the split that a column such as ``is_train`` has a yes or a no for."""
        is_flag = all(_YES.fullmatch(value) or _NO.fullmatch(value) for value in self.counts[column])
        return _split_of_flag(column) if is_flag else None

    def has_splits(self, column: str, is_whole: bool) -> bool:
        """Check for values that mark rows as held out, or for a name such as ``split``, which may do so with any values."""
        counts = self.counts[column]
        if column in self._dropped:
            return False
        if flagged := self.flagged(column):  # if most rows are "valid", that is their quality
            return flagged != "val" or 2 * sum(counts[value] for value in counts if _YES.fullmatch(value)) <= self.rows
        if 2 * counts[OTHER] > counts.total():
            return False
        answers = sum(counts[value] for value in counts if _YES.fullmatch(value) or _NO.fullmatch(value))
        is_like_flag = 2 * answers > counts.total() or (len(counts) <= 2 and _AROUND_FLAG.search(column))
        is_other_flag = is_like_flag and _split_of_flag(column)
        has_codes = len(counts) > 1 and _SET.fullmatch(column) and all(map(_CODE.fullmatch, counts))
        if is_other_flag or has_codes or _SPLIT.fullmatch(column):
            return True
        kinds = set(map(split_of, counts))
        plain = {split_of(value, alone=True) for value in counts}
        holds_out = bool(kinds & {"val", "test"})
        if _MAY_BE_SET.fullmatch(column):
            # The stage of a whole shard may be "early development".
            are_all_splits = None not in kinds and column.lower() not in ("stage", "phase")
            return (holds_out and are_all_splits) or (plain != {None} and (holds_out or len(counts) > 1))
        has_other_rows = counts.total() < self.rows or not is_whole
        has_training = "train" in plain or ("train" in kinds and None not in kinds)
        are_most = 2 * sum(counts[value] for value in counts if split_of(value)) >= counts.total()  # unlike in titles
        return holds_out and are_most and (has_training or (has_other_rows and None not in plain))

    def marks(self, columns: Sequence[str]) -> Marks:
        """Return the marks of one column of splits, or of several with a yes or a no."""
        cells: list[tuple[str, str, str]] = []
        for column in columns:
            flagged = self.flagged(column)
            values = filter(_YES.fullmatch, self.counts[column]) if flagged else self.counts[column]
            cells += [(column, value, flagged or value) for value in values]
        cells.sort(key=lambda cell: cell[2] == "train")
        splits = {split for *_, split in cells}
        unmarked = self.rows - sum(self.counts[column][value] for column, value, _ in cells)
        rest = "test" if "train" in map(self.flagged, columns) else ""
        if not rest and 2 * unmarked > self.rows and {"train"} < set(map(split_of, splits)):
            rest = "empty"  # a spreadsheet has the value of merged cells only in their first row
        if unmarked > 0 or not splits:
            splits.add(rest or "train")
        return Marks(cells, rest, sorted(splits))


def cells_of(row: Mapping[str, Any]) -> dict[str, str]:
    """Return the cells of a row that are not empty as texts, also inner ones such as ``meta.split``."""
    cells: dict[str, str] = {}
    for column, value in row.items():
        if isinstance(value, dict):
            cells |= {f"{column}.{key}": cell for key, cell in cells_of(value).items()}
        elif value is not None and value == value:  # pandas writes NaN into an empty cell
            text = str(value).strip() if isinstance(value, (str, int, float)) else OTHER
            if text:
                cells[column] = text if len(text) <= _LONGEST else OTHER
    return cells


@lru_cache(maxsize=1024)
def letters(name: str) -> str:
    """Return the name of a column without case and gaps."""
    return re.sub(r"[\s_-]", "", name).lower()


def _split_of_flag(column: str) -> str | None:
    return split_of(_AROUND_FLAG.sub("", column.rpartition(".")[2]), alone=True)
