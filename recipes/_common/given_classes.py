"""The option ``--data.classes``. YAML turns ``no`` into false and ``01`` into 1, so the labels of the data give the spelling."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

_BOOLEANS = (("false", "true"), ("no", "yes"), ("off", "on"))


def spelled(given: Sequence[object], labels: Iterable[str]) -> list[str]:
    """Return the name of each given class."""
    known = sorted(labels)
    return [_name(value, known) for value in given]


def _name(value: object, labels: list[str]) -> str:
    if isinstance(value, bool):
        return _boolean(value, labels)
    if isinstance(value, str) or str(value) in labels:
        return str(value)
    numbers = (label for label in labels if re.fullmatch(r"[-+]?\d+(\.\d+)?", label))
    return next((label for label in numbers if float(label) == value), str(value))


def _boolean(value: bool, labels: list[str]) -> str:
    """A rank may have only one of the two classes: ``Yes`` then implies ``No``."""
    for pair in _BOOLEANS:
        for label in labels:
            if label.lower() == pair[value]:
                return label
    for pair in _BOOLEANS:
        for case in (str.lower, str.title, str.upper):
            if case(pair[not value]) in labels:
                return case(pair[value])
    return _BOOLEANS[0][value]
