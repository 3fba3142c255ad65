"""Tell the split and the class of each image from the folders that it lies in."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from functools import cache
from itertools import count
from pathlib import PurePosixPath

from ..account import Account, partitions
from ..labels import as_classes
from ..splits import split_of, split_of_path
from ..survey import Survey
from ..wording import listed, option

Place = tuple[str, str | None]
"""The split of an image, and its class if a folder names one."""
FIGURES = 3
"""The images that may lie next to the data, such as those of a README."""
HOLDER = re.compile(r"(?i)(.*[\W_])?(fold|batch|shard|chunk|(jpeg)?images|imgs?|photos|data)([\W_]?(part)?[\W_]?\d+)?")
"""The name of a folder that says nothing of what its images show."""
_NUMBER = re.compile(r"\d+|(?<=[\W_])[a-zA-Z]$|(?<=[a-z])[A-Z]$")


def depth_of_root(archives: Sequence[Sequence[str]], classes: Collection[str]) -> int:
    """Count the folders around the data in archives with these images: ``tar -cf photos.tar photos`` adds one."""
    few = max(FIGURES, sum(map(len, archives)) // 10)
    # There may be millions of names, and the first archive often decides.
    folders_of = cache(lambda number: Counter(name.rpartition("/")[0] for name in archives[number]))
    parts = cache(lambda path: PurePosixPath(path).parts)
    for depth in count():
        tops: set[str] = set()
        outside = 0
        for number, names in enumerate(archives):
            sizes = folders_of(number)
            own = {path[depth] for path in map(parts, sizes) if len(path) > depth}
            shallow = sum(size for path, size in sizes.items() if len(parts(path)) <= depth + 1)
            if len(own) != 1 or shallow == len(names):
                return depth
            tops |= own
            outside += shallow
        roots = sorted(tops)
        has_meaning = any(top in classes for top in roots) or len(set(map(split_of, roots))) > 1
        if has_meaning or outside > few:
            break
        if len(roots) > 1 and not _is_series(roots):
            break  # they are judged as if they were unpacked
    return depth


def places(paths: Collection[str], classes: Collection[str], depth: int) -> dict[str, Place]:
    """Read the layouts ``CLASS/``, ``SPLIT/CLASS/`` and ``CLASS/SPLIT/``, with images at any depth below.

    Args:
        paths: The folders that have images.
        classes: Names that are classes, although they look like splits.
        depth: See :func:`depth_of_root`.
    """
    folders = [_without_repetition(PurePosixPath(path).parts[depth:]) for path in paths]
    inner: dict[str, set[str]] = defaultdict(set)
    for names in filter(None, folders):
        inner[names[0]].update(names[1:2])
    splits = _splits(inner, classes)
    has_train = "train" in splits.values()
    # Within a class, "train" may also be a kind of it.
    divided = any({"train"} < {split_of(name, alone=True) for name in names} - {None} for names in inner.values())

    def place(path: str, names: Sequence[str]) -> Place:
        if not names:
            return "train", None
        if names[0] in splits:
            return splits[names[0]], names[1] if len(names) > 1 else None
        if has_train:
            return "train", None
        within = split_of(names[1], alone=True) if divided and len(names) > 1 else None
        return within or split_of_path(path.split("/")[:depth], alone=True) or "train", names[0]

    return {path: place(path, names) for path, names in zip(paths, folders, strict=True)}


def judged(
    found: dict[str, Place], classes: Collection[str], level: int | None, account: Account, advice: str
) -> tuple[dict[str, Place], list[str]]:
    """Correct :func:`places` by all levels of the folders, and return the doubts that an option must settle.

    Args:
        found: The place of each folder.
        classes: Names that are classes in any case.
        level: The number of folders above the classes, without those of splits; ``None`` judges them.
        account: Gets the folders within the classes.
        advice: Names the option that chooses a level.
    """
    rests = {path: f"/{path}/".partition(f"/{label}/")[2].rstrip("/") for path, (_, label) in found.items()}
    pairs = {(top, rests[path].partition("/")[0]) for path, (split, top) in found.items() if top and split == "train"}
    tops, inner = sorted({top for top, _ in pairs}), sorted({name for _, name in pairs})
    is_open = level is None and bool(pairs) and "" not in inner and set(tops).isdisjoint(classes)
    are_initials = all(len(top) == 1 and name[:1] == top and name[1:3].isalpha() for top, name in pairs)
    if (level or is_open) and len(tops) > 1 and are_initials:
        return {path: (split, rests[path] or None) for path, (split, _) in found.items()}, []
    are_holders = all(HOLDER.fullmatch(top) or ("=" in top and split_of(top.partition("=")[0])) for top in tops)
    if level or (is_open and (are_holders or set(inner) <= set(classes))):
        below, doubts = judged(places({*rests.values()}, classes, 0), classes, level and level - 1, account, advice)
        for path, (split, top) in found.items():
            own, label = below[rests[path]]
            found[path] = (_held_out_by([top or ""]) or own if split == "train" else split), label
        return found, doubts
    doubts = _doubts_about_splits(pairs, classes)
    kinds = {_NUMBER.sub("", name) for name in inner if not split_of(name, alone=True)}
    if is_open and len(tops) > 1 and len(kinds) > 1:
        account.note(f"folders within the classes ({advice})", inner)
        if len(inner) < len(pairs):  # either level sorts all images, as with photo/dog and sketch/dog
            doubts.append(f"the classes may be {listed(tops, 3)} or {listed(inner, 3)}; {advice}")
    for path, (split, label) in found.items():
        found[path] = (_held_out_by(rests[path].split("/")) or split if split == "train" else split), label
    return found, doubts


def _held_out_by(folders: Sequence[str]) -> str | None:
    """Return the split of folders such as ``test`` and ``is_train=0``."""
    row = partitions(folders)
    survey = Survey([row])
    return survey.marks(list(filter(survey.flagged, survey.counts))).split_in(row) or split_of_path(folders, alone=True)


def _doubts_about_splits(pairs: Collection[tuple[str, str]], classes: Collection[str]) -> list[str]:
    """Name the classes that are named like splits, if two classes would remain as such a split."""
    tops = {top for top, _ in pairs}
    doubts = []
    for top in sorted(tops.difference(classes)):
        kind = split_of(top, alone=True)
        if kind is None:
            continue
        remaining = {name for own, name in pairs if own == top} if kind == "train" else tops - {top}
        if len(remaining) == 1 and kind != "train" and (top, "") in pairs:  # as test/1.png is next to images/cat/
            remaining = {name for own, name in pairs if own != top}
        if len(remaining) > 1:
            remedy = "pass it as --data.path" if kind == "train" else f"pass {option('ignore_labels', [top])}"
            doubts.append(f"the folder {top!r} may be a split; if it is, {remedy}; if not, {as_classes(tops)}")
    return doubts


def _is_series(names: Sequence[str]) -> bool:
    """Check for numbered folders such as ``part1``, but not for numbered classes."""
    return len({_NUMBER.sub("", name) for name in names}) == 1 and not re.match(r"(?i)class|label|.{,3}$", names[0])


def _without_repetition(names: Sequence[str]) -> Sequence[str]:
    """Unpacking ``train.zip`` often gives ``train/train/CLASS/``. With fewer folders, the second is a class."""
    return names[1:] if len(names) > 2 and names[0] == names[1] and split_of(names[0]) else names


def _splits(inner: dict[str, set[str]], classes: Collection[str]) -> dict[str, str]:
    """Return the first folders that are splits. "train" may also be a class, next to "bus".

    Args:
        inner: The subfolders of each first folder.
        classes: Names that are no splits.
    """
    named = {top: split for top in inner if top not in classes and (split := split_of(top))}
    others = inner.keys() - named.keys()
    plain = all(split_of(top, alone=True) for top in named)
    several = len(set(named.values())) > 1
    if not others and (plain or several):
        return named
    trained = {name for top, split in named.items() if split == "train" for name in inner[top]}
    if trained and (several or (len(trained) > 1 and any(trained == inner[top] for top in others))):
        return named
    if several and plain and "train" in named.values():
        return named
    # Next to the classes, a folder with some of them again.
    return {top: split for top, split in named.items() if split != "train" and inner[top] & others}
