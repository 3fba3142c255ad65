"""Choose the splits for training, validation and testing, as ``--data.split`` and ``--data.val_split`` ask."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from lightning_dopt.files import first_line

from ..errors import InputError
from ..splits import split_of
from ..wording import listed, option
from .card import Card
from .names import missing_shards, series_in, splits_by_names

OPTIONS = {"train": "--data.split", "val": "--data.val_split"}


class Source(NamedTuple):
    """A shard, with its path in the data set and its use: ``train``, ``val`` or ``test``."""

    file: Path
    name: str
    split: str
    cut: str = ""
    """The slice that it is a part of, such as ``train[:1000]``."""
    is_asked_for: bool = False
    """Whether an option has given it another use than its name, which then holds whatever its rows say."""


class Wanted(NamedTuple):
    """The options of a data module that choose a part of a data set."""

    config: str | None = None
    split: str | None = None
    val_split: str | None = None


@dataclass
class Selection:
    """The shards of the chosen splits."""

    sources: list[Source]
    classes: dict[str, list[str]] = field(default_factory=dict)
    """See :attr:`Card.classes`."""
    doubts: list[str] = field(default_factory=list)
    """Stop a run that trains."""
    notes: list[str] = field(default_factory=list)
    """Say what is left out."""
    missing: dict[str, list[str]] = field(default_factory=dict)
    """For each use, the shards that are not there."""
    inner: dict[str, str] = field(default_factory=dict)
    """The split that is wanted for a use, if only folders or rows tell the splits apart."""
    chosen: dict[str, str] = field(default_factory=dict)
    """The result of :func:`choose`."""


@contextmanager
def naming(path: str) -> Iterator[None]:
    """Name the data set in each refusal that does not begin with an option."""
    try:
        yield
    except InputError as error:
        if str(error).startswith("--"):
            raise
        raise InputError(f"--data.path={path}: {error}") from error


def named(splits: Collection[str], kind: str | None) -> list[str]:
    """Return the splits that are named for ``train``, ``val`` or ``test``, or for none of them."""
    if kind is not None and kind in splits:
        return [kind]
    return [name for name in splits if split_of(name) == kind]


def choose(splits: Collection[str], split: str | None, val_split: str | None, are_declared: bool) -> dict[str, str]:
    """Return the splits for each use: the given ones, or else those that are named so.

    Args:
        splits: The names of all splits.
        split: The option ``--data.split``.
        val_split: The option ``--data.val_split``.
        are_declared: The makers of the data have told the splits apart. Otherwise several with one use are joined.

    Raises:
        InputError: the names do not tell which split to train on.
    """
    taken = {name for given in (split, val_split) if given for term in given.split("+") for name in meant(splits, term)}
    if split is None:
        others = list(splits) if are_declared else [name for name in named(splits, None) if name not in taken]
        candidates = named(splits, "train") or others
        if are_declared and len(candidates) > 1:
            raise InputError(f"has the splits {listed(splits)}; set --data.split")
        taken.update(candidates)
        split = "+".join(candidates)
    chosen = {"train": split}
    for kind, given in (("val", val_split), ("test", None)):
        free = [name for name in named(splits, kind) if name not in taken]
        chosen[kind] = given or "+".join(free[:1] if are_declared else free)
    return {kind: own for kind, own in chosen.items() if own}


def meant(splits: Collection[str], term: str) -> list[str]:
    """Return the splits that a name means, with or without a slice. ``validation`` also finds ``val``."""
    name = term.partition("[")[0].strip()
    if name in splits:
        return [name]
    if name == "all":
        return list(splits)
    kind = split_of(name, alone=True)
    return named(splits, kind) if kind else []


def select(root: Path, card: Card, wanted: Wanted, is_on_hub: bool) -> Selection:
    """Return the shards of the chosen splits.

    Raises:
        InputError: there is no such split.
    """
    splits = card.splits or splits_by_names(card.names)
    _, split, val_split = wanted
    given = {use: name for use, name in (("train", split), ("val", val_split)) if name}
    if not splits:
        return Selection([], inner=given)
    inner = {}
    if list(splits) == ["train"] and not any("[" in name for name in given.values()):
        inner = given
        split = val_split = None
    # A local copy may have only the splits for evaluation.
    chosen = choose(splits, split, val_split, are_declared=is_on_hub or bool(named(card.splits, "train")))
    sources = []
    missing = {}
    for kind, terms in chosen.items():
        for term in terms.split("+"):
            names = [name for each in meant(splits, term) for name in splits[each]]
            if not names:
                raise InputError(f"{OPTIONS[kind]}={terms}: the files have only the split(s) {listed(splits, 30)}")
            cut = term if "[" in term else ""
            _rows_of(cut, 0)  # a mistyped slice is refused before a download
            is_asked_for = kind in given and split_of(term) != kind
            sources += [Source(root / name, name, kind, cut, is_asked_for) for name in names]
    for kind in ("train", "val", "test") if not is_on_hub else ():
        own = [each for term in chosen.get(kind, kind).split("+") for each in meant(card.missing, term)]
        known = [name for each in own for name in card.missing[each]]
        missing[kind] = missing_shards(root, [source.name for source in sources if source.split == kind], known)
    found = Selection(sources, card.classes, notes=list(card.notes), missing=missing, inner=inner, chosen=chosen)
    if unlisted := sorted(set(card.names).difference(*splits.values())):
        found.notes.append(f"left out {listed(unlisted, 3)}, which the data set does not list")
    if wanted.split is not None:
        return found
    used = {source.name for source in sources}
    if others := [name for name, own in splits.items() if used.isdisjoint(own)]:
        joined = "+".join(filter(None, [chosen.get("train"), others[0]]))
        found.notes.append(f"left out the split(s) {listed(others)}; to train on one, pass {option('split', joined)}")
    found.doubts += card.doubts
    series = series_in([source.name for source in sources if source.split == "train"])
    if len(series) > 1 and not card.splits and "+" not in chosen["train"]:
        advice = f"choose a subfolder with --data.config, or pass {option('split', chosen['train'])} to join them"
        found.doubts.append(f"{listed(series)} may be different data sets; {advice}")
    return found


def rows_in_slices(counted: Sequence[tuple[Source, int]]) -> Iterator[range]:
    """For each shard with its number of rows, yield the rows of its slice, counted from the shard's first."""
    totals: Counter[tuple[str, str]] = Counter()
    starts = []
    for source, count in counted:
        starts.append(totals[source.split, source.cut])
        totals[source.split, source.cut] += count
    for (source, _), start in zip(counted, starts, strict=True):
        rows = _rows_of(source.cut, totals[source.split, source.cut])
        if not rows:
            raise InputError(f"{OPTIONS[source.split]}={source.cut}: has no rows")
        yield range(max(0, rows.start - start), max(0, rows.stop - start))


def _rows_of(cut: str, count: int) -> range:
    """Return the rows of a slice such as ``train[:10%]``, among so many.

    Raises:
        InputError: it is no slice.
    """
    if not cut:
        return range(count)
    from datasets import ReadInstruction

    try:
        (rows,) = ReadInstruction.from_spec(re.sub(r"^[^[]*", "rows", cut.strip())).to_absolute({"rows": count})
    except (ValueError, AssertionError) as error:
        raise InputError(f"{cut}: is no slice such as train[:1000] or train[:10%] ({first_line(error)})") from error
    return range(rows.from_, rows.to)
