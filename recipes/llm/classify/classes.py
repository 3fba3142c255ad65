"""The classes of a run, from the labels that each rank has found."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence

from ..._common.errors import InputError
from ..._common.placeholders import placeholder_doubts, placeholders
from ..._common.wording import listed

EMPTY = ("NaN", "nan", "NAN", "<NA>", "#N/A", "\\N")
"""What numpy, pandas, spreadsheets and databases write into an empty cell."""
_NUMBER = re.compile(r"[-+]?\d+([.,]\d+)?([eE][-+]\d+)?%?")


def agree(trained: set[str], validated: set[str], given: Sequence[str] | None) -> list[str]:
    """Return the classes in the order of their logits.

    Args:
        trained: The labels in the training examples of all ranks.
        validated: Those for validation.
        given: The option ``classes``.

    Raises:
        InputError: the classes cannot be what is meant.
    """
    if given is not None:
        if unknown := sorted((trained | validated) - set(given)):
            raise InputError(f"--data.classes does not list {listed(map(repr, unknown))}")
        return list(given)
    spelled: dict[str, str] = {}
    for label in sorted(trained | validated):
        plain = unicodedata.normalize("NFKC", label).casefold().rstrip(".")
        if (other := spelled.setdefault(plain, label)) != label:
            raise InputError(f"a class is spelled {other!r} and {label!r}: change one, or list both in --data.classes")
    if untrained := sorted(validated - trained):
        raise InputError(
            f"only validation has the class {untrained[0]!r}; if that is intended, list all in --data.classes"
        )
    if len(trained) < 2:
        raise InputError(
            f"found only one class, {min(trained)!r}: add examples of others, or list all in --data.classes"
        )
    numbered = all(re.fullmatch(r"-?\d+", label) for label in trained)
    return sorted(trained, key=(lambda label: (int(label), label)) if numbered else None)


def doubts(classes: Sequence[str]) -> list[str]:
    """Name the classes that may be something else. None is refused, since -1, ``NA`` and ``1.10`` can be real classes."""
    numbers = [name for name in classes if _NUMBER.fullmatch(name)]
    names = sorted(set(classes) - {*numbers, *placeholders(classes)})
    kinds = {
        "they look like scores, and this recipe does not do regression": [
            name for name in numbers if re.search("[.,%]", name)
        ],
        "they look like lists, and a row can have only one label": _combinations(classes),
    }
    if names and len(numbers) > 1:
        kinds["they are names, while others are numbers"] = names
    return placeholder_doubts(classes) + [
        f"the label(s) {listed(map(repr, found))} are trained as classes, but {what}"
        for what, found in kinds.items()
        if found
    ]


def _combinations(classes: Sequence[str]) -> list[str]:
    """Return the labels such as ``billing, login`` with a part that is a label, or with only parts that others have."""
    parts = {name: {part.strip(" '\"[](){}") for part in re.split(r"[,;|+/]", name)} - {""} for name in classes}
    counts = Counter(part for own in parts.values() for part in own)
    several = {name: own for name, own in parts.items() if len(own) > 1}
    return [name for name, own in several.items() if own & parts.keys() or all(counts[part] > 1 for part in own)]
