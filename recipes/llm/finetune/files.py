"""Find the data files of a folder, and its splits."""

from __future__ import annotations

import glob
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path

from lightning_dopt.files import COMPRESSED, FileError, is_hidden, read_text, suffix, walk
from lightning_dopt_command.system.files import in_order

from ..._common.errors import InputError
from ..._common.splits import names_of_splits, split_of_path
from ..._common.wording import listed, option, warn
from .outputs import without_outputs

FORMATS = {
    ".jsonl": "json",
    ".ndjson": "json",
    ".json": "json",
    ".csv": "table",
    ".tsv": "table",
    ".parquet": "parquet",
    ".arrow": "arrow",
    ".txt": "text",
    ".text": "text",
    ".md": "text",
}
"""The format of a file by its extension."""
_NOTES = re.compile(r"(readme|license|licence|notice|dataset_infos?|dataset_dict)(\.|$)", re.IGNORECASE)
_TRAIN = re.compile(r"^train[-_.]|[-_.]train[-_\d]*$")
_VAL = re.compile(r"^(val|valid|eval)[-_.]|[-_.](val|valid|validation|dev|eval|h[eo]ld[-_]?out)[-_\d]*$")
"""Prefixes and suffixes with which people mark a split, and which titles rarely have."""
_NOT_PLAIN = (".pdf", ".rtf", ".doc", ".docx", ".odt", ".xls", ".xlsx", ".ods", ".pkl", ".zip")
_CONTROLS = re.compile(r"[\x00-\x08\x0e-\x19]")
_WILDCARD = re.compile(r"[*?[]")
_KNOWN = f"{', '.join(FORMATS)}, also with {', '.join(COMPRESSED)}"


def format_of(file: Path) -> str | None:
    """Return the format of a file by its name, or ``None`` if it is no data file."""
    return FORMATS.get(suffix(file))


Paths = str | Sequence[str]
"""A file, a folder or a pattern, or a list of them."""


def as_list(paths: Paths) -> list[str]:
    """Return the paths of an option."""
    if isinstance(paths, str | os.PathLike):
        return [str(paths)]
    return [str(path) for path in paths] or [""]


def root_of(path: str) -> Path:
    """Return the file or the folder of a path; of a pattern, the folder before its first wildcard."""
    root = Path(path).expanduser()
    while not root.exists() and _WILDCARD.search(str(root)):
        root = root.parent
    return root


def visible(path: str, option: str) -> list[Path]:
    """List the files of a path, without hidden files, notes such as a README, and what training has written.

    Raises:
        InputError: nothing is there.
    """
    place = Path(path).expanduser()
    if path and place.exists():
        if not place.is_dir():
            return [place]
        found = list(walk(place))
    elif _WILDCARD.search(path):
        found = _matching(path)
        if not found:
            raise InputError(f"{option}={path}: no file matches this pattern")
    else:
        raise InputError(f"{option}={path}: no such file or folder")
    found = in_order({file for file in found if not _NOTES.match(file.name)})
    return _without_bookkeeping(without_outputs(found, root_of(path)))


def _matching(pattern: str) -> list[Path]:
    """List the files that match a pattern, and those in folders that match it."""
    found: list[Path] = []
    for match in map(Path, glob.glob(str(Path(pattern).expanduser()), recursive=True)):
        if any(map(is_hidden, match.relative_to(root_of(pattern)).parts)):
            continue
        if match.is_dir():
            found += walk(match)
        else:
            found.append(match)
    return found


def find(path: str, option: str) -> list[Path]:
    """List the data files among the :func:`visible` ones. A text file that is named by itself may have any ending.

    Raises:
        InputError: there is no data file.
    """
    found = visible(path, option)
    if found == [Path(path).expanduser()]:
        if format_of(found[0]) is None and suffix(found[0]) and not _is_text(found[0]):
            raise InputError(f"{option}={path}: unknown format; supported formats: {_KNOWN}")
        return found
    files = [file for file in found if format_of(file) is not None]
    if not files:
        # A pattern names its files, too; and so do the names of splits, as in "wiki.train.raw" and "wiki.valid.raw".
        is_pattern = not Path(path).expanduser().exists()
        named = names_of_splits(file.stem for file in found)
        files = [file for file in found if (is_pattern or file.stem in named) and _is_text(file)]
    if not files:
        raise InputError(
            f"{option}={path}: the folder has no data file; supported formats: {_KNOWN}; "
            "for text files with other endings, pass a pattern such as '*.raw'"
        )
    others = in_order(set(found) - set(files))
    if others:
        warn(f"{path}: {len(others)} file(s) of unknown format are left out: {listed(others, 3)}")
    return files


def _is_text(file: Path) -> bool:
    """Check that a file with an unknown ending is plain text, in any encoding."""
    if suffix(file) in _NOT_PLAIN:
        return False
    try:
        return not _CONTROLS.search(read_text(file, "latin-1", 4096))  # in which every byte is a character
    except FileError:
        return False


def _without_bookkeeping(files: list[Path]) -> list[Path]:
    """In a folder that ``Dataset.save_to_disk`` has written, keep the shards: the caches next to them repeat their rows."""
    for state in [file for file in files if file.name == "state.json"]:
        try:
            shards = {shard["filename"] for shard in json.loads(read_text(state))["_data_files"]}
        except (ValueError, KeyError, TypeError):  # a data file of that name
            continue
        missing = shards - {file.name for file in files if file.parent == state.parent}
        if missing:
            raise InputError(f"{state.parent}: lacks {min(missing)}, which save_to_disk has written")
        files = [file for file in files if file.parent != state.parent or file.name in shards]
    return files


def splits(path: str, files: list[Path], doubts: list[str]) -> dict[str, list[Path]]:
    """Sort the files of a folder into ``train``, ``val`` and ``test``; those without the name of a split are trained on.

    A file for validation whose name may also be a title adds to the ``doubts``.

    Raises:
        InputError: there are several splits, and none to train on.
    """
    root = root_of(path)
    if root.is_dir():
        # The name of a folder that has all of the files tells none of them apart.
        root /= os.path.commonpath([file.parent.relative_to(root) for file in files])
    names = {file: _names(file, root) for file in files}
    all_names = {name for parts in names.values() for name in parts}
    certain = names_of_splits(all_names)
    by_word = {file: split_of_path(parts) for file, parts in names.items()}
    has_train = any(_TRAIN.search(name) or certain.get(name) == "train" for name in all_names)
    # A word such as "test" may be part of a title, unless each file has such a word and one is named for training.
    has_titles = not has_train or None in by_word.values()
    found: dict[str, list[Path]] = {"train": [], "val": [], "test": []}
    guessed = []
    for file, parts in names.items():
        split = split_of_path(name for name in parts if name in certain)
        is_marked = has_train and any(map(_VAL.search, parts))
        if is_marked or not has_titles:
            split = by_word[file]
        elif format_of(file) != "text":  # among documents, "the acid test" is a title
            has_counterpart = _VAL.search(parts[-1]) and _VAL.sub("", parts[-1]) in all_names  # as chats_val and chats
            if split is None and by_word[file] == "val" and not has_counterpart:
                guessed.append(file)
            split = by_word[file]
        found[split or "train"].append(file)
    if found["train"]:
        if guessed:
            advice = f"if it is, pass {option('val_path', list(map(str, found['val'])))}; if not, pass --data.split all"
            doubts.append(f"{listed(guessed, 3)} may be for validation, by a word in the name; {advice}")
        return found
    if found["val"] and found["test"]:
        raise InputError(f"--data.path={path}: has files for validation and testing only; name the one to train on")
    return {"train": files, "val": [], "test": []}


def _names(file: Path, root: Path) -> list[str]:
    """Return the folders between the root and a file, and its name without the extension."""
    stem = file.stem
    if file.suffix.lower() in COMPRESSED:
        stem = Path(stem).stem
    return [*file.relative_to(root).parts[:-1], stem]
