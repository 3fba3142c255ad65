"""Turn a row with any of the usual column names into one or two texts with a label."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from lightning_dopt.errors import RefusalError

from ..._common.data_sets.formats import class_names
from ..._common.errors import InputError
from ..._common.labels import label_name, single_label
from ..._common.wording import option
from ..finetune import preferences
from ..finetune.messages import as_text, is_empty, normalized, spellings
from ..finetune.records import Columns, ColumnsError

_PAIRS = (
    ("text", "text_pair"),
    ("text1", "text2"),
    ("text_a", "text_b"),
    ("sentence1", "sentence2"),
    ("sentence_a", "sentence_b"),
    ("premise", "hypothesis"),
    ("question1", "question2"),
    ("question", "sentence"),
    ("question", "passage"),
    ("query", "passage"),
    ("#1 string", "#2 string"),
)
_TEXTS = (
    "text",
    "sentence",
    "content",
    "document",
    "body",
    "review",
    "comment",
    "tweet",
    "message",
    "question",
    "query",
)
LABELS = (
    "label_text",
    "label_name",
    "label",
    "labels",
    "class",
    "category",
    "sentiment",
    "intent",
    "topic",
    "target",
    "gold_label",
    "is_duplicate",
    "quality",
)


@lru_cache(maxsize=16)
def _usual(names: tuple[str, ...]) -> tuple[str, ...]:
    present = set(spellings(names))
    texts = next((each for each in (*_PAIRS, *zip(_TEXTS)) if present.issuperset(each)), None)
    label = next((name for name in LABELS if name in present), None)
    return (*texts, label) if texts and label else ()


def declared_in(file: Path) -> dict[str, list[str]]:
    """Return the names of the numbered classes in each column of a file that ``datasets`` has written."""
    return {normalized(column): names for column, names in class_names(file).items()}


@dataclass(frozen=True)
class Labeled:
    """One or two texts, and the name of their class; any may be empty."""

    texts: tuple[str, ...]
    label: str

    @property
    def size(self) -> int:
        """About its characters in a file."""
        return sum(map(len, self.texts)) + len(self.label) + 4


class LabeledColumns(Columns):
    """Chooses the columns with the texts and the label.

    Args:
        names: A text and a label, or two texts and a label; ``None`` recognizes the usual names.
    """

    _no_inputs = LABELS
    reads_documents = False

    def __init__(self, names: Sequence[str | int] | None) -> None:
        super().__init__(None)
        self.names = None if names is None else [normalized(str(name)) for name in names]
        if self.names is not None and (len(self.names) not in (2, 3) or len(set(self.names)) < len(self.names)):
            raise InputError(f"--data.columns={self.names}: must be [TEXT,LABEL] or [TEXT,TEXT_PAIR,LABEL]")
        self.labels = self.names[-1:] if self.names else LABELS
        self._classes: dict[str, list[str]] = {}

    def fit(self, names: Iterable[str]) -> list[str]:
        """Return the columns of the texts and then that of the label, or none."""
        if self.names is not None:
            return self.names if super().fit(names) == self.names else []
        return list(_usual(tuple(names)))

    def wanted(self, names: Sequence[str]) -> list[str]:
        """See :class:`Columns`."""
        return self.fit(names)

    def advice(self, names: Sequence[str]) -> str:
        """See :class:`Columns`."""
        if preferences.has_pairs(names):
            return preferences.TRL.format("RewardTrainer")
        return "expected 'text' and 'label'; name yours with --data.columns '[TEXT,LABEL]' or '[TEXT,TEXT_PAIR,LABEL]'"

    def advice_to_join(self, used: list[str], more: list[str]) -> str:
        """See :class:`Columns`. A row has at most two texts."""
        if len(used) > 2:
            return ""
        return f"to classify pairs with it, pass {option('columns', [used[0], more[0], used[-1]])}; "

    def describe(self, file: Path) -> None:
        """Take the names of numbered classes."""
        self._classes = declared_in(file)

    def record(self, row: Any) -> Any:
        """Convert a row into :class:`Labeled`; ``None`` if it is empty.

        Raises:
            ValueError: the cause, without the place.
        """
        if is_empty(row) or (isinstance(row, dict) and all(map(is_empty, row.values()))):
            return None
        if not isinstance(row, dict):
            raise RefusalError(f"a row must be an object with a 'text' and a 'label', not {str(row)[:60]!r}")
        names = tuple(row)
        if not (chosen := self.fit(names)):
            raise ColumnsError(self.lacking(row))
        spelled = spellings(names)
        for name in chosen:
            self.used[name] += 1
        texts = [as_text(row[spelled[name]], repr(name)).strip() for name in chosen[:-1]]
        if self.names is None and len(row) > len(chosen) and all(texts):
            self.note_unused(row, texts, chosen)
        return Labeled(tuple(texts), self._label(row[spelled[chosen[-1]]], chosen[-1]))

    def _label(self, value: Any, column: str) -> str:
        value = single_label(value, column)
        if column in self._classes and isinstance(value, int):
            names = self._classes[column]
            return names[value] if 0 <= value < len(names) else ""  # -1 means that it has none
        return label_name(as_text(value, repr(column)))
