"""The labels of texts and of images: their spelling, and what else than a class they may be."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from typing import Any

from lightning_dopt.errors import RefusalError

from .placeholders import placeholders
from .wording import listed, option

_NUMBER = re.compile(r"[-+]?\d+([.,]\d+)?([eE][-+]\d+)?%?")
_ENTRY = r"""(?:'[^']*'|"[^"]*"|-?[\d.]+)"""
_LIST = re.compile(rf"\[\s*(?:{_ENTRY}(?:[,\s]+{_ENTRY})*\s*)?\]")
"""A list in a cell of a table, as Python, numpy and JSON write it."""
_OWN_MODULE = "for that task, train your own LightningModule with any strategy"
_LONGEST_ADVICE = 300


@lru_cache(maxsize=4096)
def label_name(text: str) -> str:
    """Return one spelling for the labels that mean one class."""
    name = unicodedata.normalize("NFC", " ".join(text.split()))
    number = unicodedata.normalize("NFKC", name)
    if re.fullmatch(r"-?\d([.,]\d+)?[eE][+-]\d\d", number):  # as numpy.savetxt and spreadsheets write it
        value = float(number.replace(",", "."))
        number = f"{value:f}" if value.is_integer() else number
    # pandas writes 1.0 in a column with an empty cell. 1.000 may be a thousand.
    if whole := re.fullmatch(r"(-?\d+)([.,](0{1,2}|0{4,}))?", number):
        return whole[1]
    return name.lower() if name.lower() in ("true", "false") else name


def single_label(value: Any, column: str) -> Any:
    """Return the only entry of a cell with a list, and any other cell as it is.

    Raises:
        ValueError: the list has several entries.
    """
    if isinstance(value, str) and _LIST.fullmatch(value.strip()):
        value = [entry.strip("'\"") for entry in re.findall(_ENTRY, value)]
    if isinstance(value, list) and len(value) == 1:
        (value,) = value
    if isinstance(value, list) and value:
        raise RefusalError(f"{column!r} has several labels, {str(value)[:60]}; each row must have one class")
    return value


def in_order(classes: Collection[str]) -> list[str]:
    """Sort classes, by their values if all are numbers."""
    is_numbered = all(re.fullmatch(r"-?\d+", label) for label in classes)
    return sorted(classes, key=(lambda label: (int(label), label)) if is_numbered else None)


def common_order(declared: Iterable[Sequence[str]]) -> list[str]:
    """Return the classes as the files or ranks that declare any have numbered them; none if they disagree."""
    orders = {tuple(names) for names in declared if names}
    return list(orders.pop()) if len(orders) == 1 else []


def as_declared(found: Collection[str], declared: Sequence[str], ignored: Collection[str]) -> list[str]:
    """Return the declared classes, spelled as they were found; none unless they include all that were found."""
    spelling = {label_name(name): name for name in found}
    skipped = {"", *map(label_name, ignored)} - spelling.keys()
    classes = [spelling.get(name, name) for name in dict.fromkeys(map(label_name, declared)) if name not in skipped]
    return classes if set(found) <= set(classes) else []


def notes_about_absent(classes: Sequence[str], trained: Collection[str]) -> list[str]:
    """Name the declared classes that nothing is trained on."""
    absent = [repr(name) for name in classes if name not in trained]
    doubt = f"the data set declares the class(es) {listed(absent)}, of which training has no example"
    return [f"{doubt}; list the wanted ones in --data.classes, on all machines"] if absent else []


def as_classes(classes: Collection[str]) -> str:
    """Return the advice that keeps some labels as classes."""
    return f"pass {option('classes', in_order(classes))}"


def doubts_about_scores(classes: Collection[str]) -> list[str]:
    """Name the cells that may be the targets of a regression, which has about as many values as rows."""
    scores = sorted(name for name in classes if _NUMBER.fullmatch(name) and re.search("[.,%]|[eE]-", label_name(name)))
    if not scores:
        return []
    advice = as_classes(classes) if sum(map(len, classes)) <= _LONGEST_ADVICE else "list them in --data.classes"
    doubt = f"look like scores, and this recipe does not do regression ({_OWN_MODULE})"
    return [f"the label(s) {listed(map(repr, scores), 3)} {doubt}; if they are classes, {advice}"]


def doubts(classes: Sequence[str], are_cells: bool = True) -> list[str]:
    """Name the classes that may be something else. The names of folders, unlike cells, are no lists."""
    unlabeled = placeholders(classes)
    kinds = {
        f"may mean that an example has no label; to skip those, pass {option('ignore_labels', unlabeled)}": unlabeled
    }
    if are_cells:
        numbers = [name for name in classes if _NUMBER.fullmatch(name)]
        lists = sorted({*_separated(classes), *_spaced(classes)})
        names = sorted(set(classes) - {*numbers, *lists, *unlabeled})
        kinds |= {
            f"look like lists, and a row can have only one label ({_OWN_MODULE})": lists,
            "may name the classes that other rows number": names if min(len(names), len(numbers)) > 1 else [],
        }
    advice = f"if they are classes, {as_classes(classes)}"
    return [f"the label(s) {listed(map(repr, found))} {what}; {advice}" for what, found in kinds.items() if found]


def _separated(classes: Sequence[str]) -> list[str]:
    """Return the labels such as ``billing, login``. Names have commas and slashes too, so other labels must share their parts."""
    parts = {name: {part.strip(" '\"[](){}") for part in re.split(r"[,;|+/]", name)} - {""} for name in classes}
    counts = Counter(part for own in parts.values() for part in own)
    found = []
    for name, own in parts.items():
        is_shared = own & parts.keys() or all(counts[part] > 1 for part in own)
        if "/" in name:  # billing/refund is a kind of billing
            is_shared = own <= parts.keys()
        if len(own) > 1 and (is_shared or "|" in name or _LIST.fullmatch(name)):
            found.append(name)
    return found


def _spaced(classes: Sequence[str]) -> list[str]:
    """Return the labels such as ``0 5 16`` or ``haze water``, but not names of several words such as ``very good``."""
    words = {name: frozenset(name.split()) for name in classes}
    several = {name: own for name, own in words.items() if len(name.split()) > 1}
    found = [name for name, own in several.items() if all(word in words or _NUMBER.fullmatch(word) for word in own)]
    # Among tags, many labels are another one with a further word.
    known = set(several.values())
    extended = [name for name, own in several.items() if any(own - {word} in known for word in own)]
    if len(extended) > 1 and 3 * len(extended) >= len(several):
        return list(several)
    return found
