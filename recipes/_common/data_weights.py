"""The CSV file of ``dopt recipes run weigh``, and training with its weights by repeating or leaving out examples.

Resampling has the expected loss of weighting. Unlike a weighted loss, it also works with packing, mixup and pipelines.
"""

from __future__ import annotations

import csv
import hashlib
import json
import math
import os
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import astuple
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from lightning_dopt.export.cells import spreadsheet_cell
from lightning_dopt.files import read_table
from lightning_dopt.lightning import rank_zero_info

from .data_sets.cache import hash_of_file, key_of
from .errors import InputError

T = TypeVar("T")
Reader = Callable[[Path], Iterable[tuple[str, Any]]]

_COLUMNS = ("weight", "place", "label", "text", "examples", "id")


class Item(NamedTuple):
    """A file or an example that gets one weight. Its ``id`` is a hash of its content, so files may move."""

    id: str
    place: str
    label: str = ""
    text: str = ""
    examples: int = 1


def id_of_record(record: Any) -> str:
    """Identify a text, a chat or a labeled text, whatever the tokenizer is."""
    content = json.dumps(astuple(record), sort_keys=True, default=str)
    return "row-" + hashlib.sha256(content.encode()).hexdigest()[:16]


def id_of_file(file: str | Path, label: str = "") -> str:
    """Identify a file. An image with a corrected label is a new example."""
    return "file-" + hash_of_file(file, os.fsencode(label))[:16]


def write(file: str | Path, items: Sequence[Item], weights: Sequence[float]) -> None:
    """Write the items with the lowest weight first."""
    with open(file, "w", encoding="utf-8-sig", errors="backslashreplace", newline="") as stream:
        table = csv.writer(stream)
        table.writerow(_COLUMNS)
        for weight, item in sorted(zip(weights, items, strict=True)):
            texts = map(spreadsheet_cell, (item.place, item.label, item.text))
            table.writerow([f"{weight:.4f}", *texts, item.examples, item.id])


class DataWeights:
    """The weights in a file that :func:`write` has written, also after it was edited in a spreadsheet.

    An example is used ``weight / mean weight`` times in an epoch, rounded up or down by its hash. So an epoch keeps about its
    length, and a resumed run has the same examples.

    Raises:
        InputError: with the file, the line and the cause.
    """

    def __init__(self, file: str) -> None:
        self.file = file
        self.weights: dict[str, float] = {}
        best: dict[str, tuple[float, str]] = {}
        total = examples = 0.0
        for line, row in self._rows():
            key = row["id"].lower()
            weight = self._number(row["weight"], "weight", line)
            count = self._number(row.get("examples") or "1", "number of examples", line)
            # Copies of an example share their id. The lowest weight counts, so that one edit leaves all of them out.
            self.weights[key] = min(weight, self.weights.get(key, weight))
            total += weight * count
            examples += count
            if label := row.get("label"):
                best[label] = max(best.get(label, (0.0, "")), (weight, key))
        if not total:
            raise InputError(f"--data.weights={file}: has no weight above 0, so nothing would be trained on")
        self.mean = total / examples
        # A class that vanished would change the model's head.
        self._always = {key for _, key in best.values() if self.weights[key]}

    def _rows(self) -> Iterator[tuple[int, dict[str, str]]]:
        def is_header(names: list[str]) -> bool:
            return {"weight", "id"} <= {name.lower() for name in names}

        if not os.path.isfile(os.path.expanduser(self.file)):
            raise InputError(f"--data.weights={self.file}: no such file; `dopt recipes run weigh` writes one")
        table = read_table(self.file, is_header)
        if not is_header(table.header):
            raise InputError(
                f"--data.weights={self.file}: needs the columns 'weight' and 'id', which `dopt recipes run weigh` writes"
            )
        for line, cells in table.rows:
            row = {name.lower(): cell.strip() for name, cell in zip(table.header, cells, strict=False)}
            if not row.get("id", "").lower().startswith(("row-", "file-")) or "weight" not in row:
                raise InputError(f"{self.file}, line {line}: has no id of an example or a file; remove the row")
            yield line, row

    def _number(self, text: str, name: str, line: int) -> float:
        try:
            number = float(text.replace(",", "."))
        except ValueError:
            number = math.nan
        if not 0 <= number < math.inf:
            raise InputError(f"{self.file}, line {line}: the {name} is {text!r}; it must be a number of at least 0")
        return number

    @property
    def fingerprint(self) -> str:
        """A hash of all that decides the copies."""
        return key_of(sorted(self.weights.items()), round(self.mean, 9), sorted(self._always))

    def copies(self, key: str, file_key: str = "") -> int | None:
        """Return how often an epoch has an example; ``None`` if neither it nor its file has a weight."""
        weight = self.weights.get(key, self.weights.get(file_key))
        if weight is None:
            return None
        offset = int(key[-8:], 16) / 16**8
        return max(math.floor(weight / self.mean + offset), int(key in self._always))

    def resampled(self, examples: Sequence[T], keys: Iterable[str]) -> list[T]:
        """Return each example as often as its weight says."""
        counts = self._completed([self.copies(key) for key in keys])
        return [example for example, count in zip(examples, counts, strict=True) for _ in range(count)]

    def reader(self, files: Sequence[Path], read: Reader) -> Reader:
        """Return a reader of these files that yields each record as often as its weight says."""
        found: list[int | None] = []
        parts = {}
        for file in files:
            start = len(found)
            file_key = id_of_file(file)
            found += [self.copies(id_of_record(record), file_key) for _, record in read(file)]
            parts[file] = slice(start, len(found))
        counts = self._completed(found)

        def resampled(file: Path) -> Iterator[tuple[str, Any]]:
            own = counts[parts[file]]
            # Copies come in separate passes. Next to each other in a block of text, they would teach the model to repeat.
            for done in range(max(own, default=0)):
                yield from (placed for placed, count in zip(read(file), own, strict=False) if count > done)

        return resampled

    def _completed(self, found: list[int | None]) -> list[int]:
        """Use examples without a weight once, and report the result."""
        option = f"--data.weights={self.file}"
        unknown = found.count(None)
        if unknown == len(found):
            raise InputError(
                f"{option}: has no weight for any of these examples; weigh this data, with the same columns"
            )
        if unknown:
            warnings.warn(f"{option}: {unknown:,} new or changed example(s) get the mean weight", stacklevel=1)
        counts = [1 if count is None else count for count in found]
        repeated = sum(count > 1 for count in counts)
        rank_zero_info(
            f"{option}: of {len(counts):,} examples, {counts.count(0):,} are left out and {repeated:,} repeated"
        )
        return counts
