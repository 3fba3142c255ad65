"""Find the files in and next to the data that may list its splits, although no reader has followed them."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from lightning_dopt.files import FileError, read_bytes, suffix
from lightning_dopt.files.text import encoding_of

from .splits import names_of_splits, split_of

ABOUT_DATA = re.compile(r"(?i)split|partition|label|annot|meta|list|^images\.")
"""Is found in the name of a file that describes the data."""
_NEIGHBOR = re.compile(
    r"(?i)(image|data)?_?(split|partition|list|label|annotation|fold)s?|imagesets|anno|meta(data)?|eval"
)
_TEXTS = ("", ".txt", ".lst", ".list", ".csv", ".tsv", ".json", ".jsonl", ".yaml", ".yml")
_OTHERS = (".mat", ".npy", ".npz", ".pkl", ".pickle", ".pt", ".xlsx", ".xls", ".ods", ".parquet")
_LIST = "list|ids?|idx|indices|indexes|files|names"
_OF_SPLITS = re.compile(
    rf"(?i)(train|val|valid|test|data|dataset|list|eval|[\W_])*(splits?|partitions?|(set|test|val|valid)[\W_]?({_LIST}))[\W_\d]*"
)
_WORD = re.compile(r"""[^\s,;:"'[\]{}]*\w""")
_SAMPLE = 2_000_000
"""The bytes of a file that tell what it lists."""
_MOST = 200
"""The files that are opened, from the top."""


def split_of_list(file: Path) -> str | None:
    """Return the split that a name such as ``testlist01.txt`` gives to all that the file lists."""
    if re.search("train.*test|partition", file.stem.lower()):
        return None
    return split_of(re.sub(rf"(?i)({_LIST})\d*$", "", file.stem))


def beside(root: Path) -> list[Path]:
    """Return the files next to a file or folder, and those in neighbors such as ``meta/``."""
    parent = root.parent if root.name not in ("", "..") else root / ".."
    neighbors = [name for name in glob.glob("*", root_dir=parent) if name != root.name]
    patterns = [
        f"{glob.escape(name)}/{below}" for name in filter(_NEIGHBOR.fullmatch, neighbors) for below in ("*", "*/*")
    ]
    patterns += [f"{glob.escape(name)}/*.txt" for name in neighbors if _holds_out(name) and not split_of(root.name)]
    names = neighbors + [name for pattern in patterns for name in glob.glob(pattern, root_dir=parent)]
    return [parent / name for name in sorted(names) if _may_list(name) and os.path.isfile(parent / name)]


def lists_above(root: Path, is_example: Callable[[str], object]) -> list[Path]:
    """Return the files next to a folder, or next to any above it, that are named for held-out data and name its examples."""
    root = Path(os.path.abspath(root))
    own = split_of(root.name)

    def names_example(file: Path, word: str) -> object:
        if os.path.exists(file.parent / word):
            return root in Path(os.path.abspath(file.parent / word)).parents
        return not own and is_example(word)  # the images of another split may have the same names

    if own in ("val", "test"):
        return []
    near = (file for folder in (root, *root.parents)[:-1] for file in beside(folder) if root not in file.parents)
    named = (
        file for file in near if split_of_list(file) in ("val", "test") or (not own and _OF_SPLITS.fullmatch(file.stem))
    )
    return [file for file in candidates(named) if any(names_example(file, word) for word in _words_in(file) or ())]


def unread_lists(inside: Collection[Path], near: Iterable[Path], are_data: Callable[[set[str]], object]) -> list[Path]:
    """Return the files that may have splits: by their names, or since they list data next to the name of a split.

    Args:
        inside: Files among the data.
        near: Files next to it.
        are_data: Checks whether the words of a file name examples.
    """
    named = names_of_splits(file.stem for file in inside if _may_list(str(file)))
    is_pair = len(set(named.values())) > 1

    def may_have_splits(file: Path) -> bool:
        is_named = bool(_OF_SPLITS.fullmatch(file.stem)) or (is_pair and file.stem in named and file in inside)
        words = _words_in(file)
        if words is None or (is_named and file in inside):
            return is_named
        kinds = {word: kind for word in set(words) if word.isalpha() and (kind := split_of(word, alone=True))}
        words = [word for word in words if word not in kinds]
        if is_named and 2 * sum(map(str.isdigit, words)) > len(words):  # the numbers of rows
            return True
        of_name = {split_of_list(file), split_of(file.parent.name, alone=True)}
        holds_out = of_name & {"val", "test"} or "test" in kinds.values() or len(set(kinds.values())) > 1
        return bool((is_named or holds_out) and are_data(set(words)))

    return list(filter(may_have_splits, candidates({*inside, *near})))


def candidates(files: Iterable[Path]) -> list[Path]:
    """Return the files that :func:`unread_lists` opens, by their names and those of their folders."""
    found = [file for file in files if _may_list(str(file))]
    return sorted(found, key=lambda file: (len(file.parts), file))[:_MOST]


def _words_in(file: Path) -> list[str] | None:
    """Return ``None`` unless the file is text. A character of another encoding spoils only its own word."""
    if suffix(file) not in _TEXTS:
        return None
    try:
        start = read_bytes(file, _SAMPLE)
    except FileError:
        return None
    # No reader follows a list in UTF-16 without a byte order mark, so its words must be found here.
    return _WORD.findall(start.decode(encoding_of(start), errors="replace").replace("\0", ""))


def _holds_out(folder: str) -> bool:
    return split_of(folder, alone=True) in ("val", "test")


def _may_list(name: str) -> bool:
    path = Path(name)
    if suffix(path) not in _TEXTS + _OTHERS:
        return False
    is_named = split_of_list(path) or _OF_SPLITS.fullmatch(path.stem) or suffix(path) in (".csv", ".tsv")
    is_named = is_named or _holds_out(path.parent.name)
    return bool(is_named or ABOUT_DATA.search(path.name) or any(map(_NEIGHBOR.fullmatch, path.parts[-3:-1])))
