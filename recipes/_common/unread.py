"""Find the files in and next to the data that may list its splits, although no reader has followed them.

A file next to the data may belong to any other set. It counts only if its entries are paths of these very files.
"""

from __future__ import annotations

import glob
import os
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable
from functools import cached_property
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


class Paths:
    """The paths that lead to some files. Bare numbers and words do not, since other sets have the same.

    Args:
        root: A folder.
        names: The paths of the files below it.
    """

    def __init__(self, root: Path, names: Iterable[str]) -> None:
        self._top = os.path.basename(os.path.abspath(root)).casefold()
        self._files = {name.casefold() for name in names}
        self._names = self._files | {name.rpartition(".")[0] for name in self._files if "/" in name}

    @cached_property
    def _ends(self) -> set[str]:
        """The paths from inner folders, such as ``images/``."""
        inner = (name.split("/") for name in self._names if name.count("/") > 1)
        return {"/".join(parts[start:]) for parts in inner for start in range(1, len(parts) - 1)}

    def __contains__(self, entry: str) -> bool:
        path = unicodedata.normalize("NFC", entry).casefold().replace("\\", "/").strip().removeprefix("./").lstrip("/")
        paths = {path, f"/{path}".partition(f"/{self._top}/")[2]}
        return not self._names.isdisjoint(paths) or ("/" in path and path in self._ends)

    def are_listed_in(self, entries: Collection[str]) -> bool:
        """Check for a path with a folder, or for mostly names of these files."""
        own = [entry for entry in entries if entry in self]
        return 2 * len(own) > len(entries) or any("/" in entry or "\\" in entry for entry in own)


def beside(root: Path) -> list[Path]:
    """Return the files next to a folder, and those in neighbors such as ``meta/``."""
    parent = root.parent if root.name not in ("", "..") else root / ".."
    neighbors = [name for name in glob.glob("*", root_dir=parent) if name != root.name]
    patterns = [f"{glob.escape(name)}/*" for name in filter(_NEIGHBOR.fullmatch, neighbors)]
    patterns += [f"{glob.escape(name)}/*.txt" for name in neighbors if _holds_out(name) and not split_of(root.name)]
    names = neighbors + [name for pattern in patterns for name in glob.glob(pattern, root_dir=parent)]
    return [parent / name for name in sorted(names) if _may_list(name) and os.path.isfile(parent / name)]


def unread_beside(files: Iterable[Path], paths: Callable[[], Paths]) -> list[Path]:
    """Return the files next to the data that have splits, and paths of the data."""
    words = {file: set(_words_in(file) or ()) for file in candidates(files)}
    with_splits = [file for file in words if _names_splits(file, words[file])]
    if not with_splits:
        return []
    own = paths()
    entries = {file: [word for word in words[file] if "/" in word or "." in word] for file in with_splits}
    return [file for file in with_splits if own.are_listed_in(entries[file])]


def unread_lists(files: Collection[Path], are_data: Callable[[set[str]], object], by_name: bool) -> list[Path]:
    """Return the files among the data that may have splits, since they list data next to the name of a split.

    Args:
        files: The files.
        are_data: Checks whether the words of a file name examples.
        by_name: A name such as ``splits.txt`` is enough, since no example has it.
    """
    named = names_of_splits(file.stem for file in files if by_name and _may_list(str(file)))
    is_pair = len(set(named.values())) > 1

    def may_have_splits(file: Path) -> bool:
        is_named = bool(_OF_SPLITS.fullmatch(file.stem)) or (is_pair and file.stem in named)
        words = _words_in(file)
        if words is None or (is_named and by_name):
            return is_named
        entries = [word for word in words if not (word.isalpha() and split_of(word, alone=True))]
        if is_named and 2 * sum(map(str.isdigit, entries)) > len(entries):  # the numbers of rows
            return True
        return _names_splits(file, set(words)) and bool(are_data(set(entries)))

    return list(filter(may_have_splits, candidates(files)))


def _names_splits(file: Path, words: Iterable[str]) -> bool:
    """Check whether a file holds something out, by its name, its folder or its words."""
    kinds = {split_of(word, alone=True) for word in words if word.isalpha()} - {None}
    is_named = split_of_list(file) in ("val", "test") or _holds_out(file.parent.name) or _OF_SPLITS.fullmatch(file.stem)
    return bool(is_named) or "test" in kinds or len(kinds) > 1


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
