"""Find the data files of a folder, and its splits."""

from __future__ import annotations

import re
from pathlib import Path

from lightning_dopt.files import COMPRESSED, suffix, walk
from lightning_dopt.lightning import rank_zero_warn

from ...sites import InputError

FORMATS = {
    ".jsonl": "json",
    ".ndjson": "json",
    ".json": "json",
    ".csv": "table",
    ".tsv": "table",
    ".parquet": "parquet",
    ".txt": "text",
    ".text": "text",
    ".md": "text",
}
"""The format of a file by its extension."""
_NOTES = re.compile(r"(readme|license|licence|notice|dataset_infos?)(\.|$)", re.IGNORECASE)
_SPLITS = {"train": "train|training", "val": "val|valid|validation|dev|eval", "test": "test"}
_KNOWN = f"{', '.join(FORMATS)}, also with {', '.join(COMPRESSED)}"


def format_of(file: Path) -> str | None:
    """Return the format of a file by its name, or ``None`` if it is no data file."""
    return FORMATS.get(suffix(file))


def find(path: str, option: str) -> list[Path]:
    """List a file, or the data files in a folder and its subfolders, without hidden files and notes such as a README.

    Raises:
        InputError: there is no data file.
    """
    root = Path(path).expanduser()
    if not path or not root.exists():
        raise InputError(f"{option}={path}: no such file or folder")
    if not root.is_dir():
        if format_of(root) is None:
            raise InputError(f"{option}={path}: unknown format; known are {_KNOWN}")
        return [root]
    visible = sorted(file for file in walk(root) if not _NOTES.match(file.name))
    files = [file for file in visible if format_of(file) is not None]
    if not files:
        raise InputError(f"{option}={path}: the folder has no data file; known are {_KNOWN}")
    if others := [file for file in visible if format_of(file) is None]:
        rank_zero_warn(f"{path}: {len(others)} file(s) of unknown format are left out, such as {others[0]}")
    return files


def splits(path: str, files: list[Path]) -> tuple[list[Path], list[Path]]:
    """Separate training from validation files in a folder with a ``train`` split; its ``test`` split is left out."""
    root = Path(path).expanduser()
    found = {file: _split_of(str(file.relative_to(root))) for file in files}
    if "train" not in found.values():
        return files, []
    if tests := [file for file in files if found[file] == "test"]:
        rank_zero_warn(f"{path}: {len(tests)} file(s) of the test split are left out, such as {tests[0]}")
    return [file for file in files if found[file] in ("train", None)], [file for file in files if found[file] == "val"]


def _split_of(name: str) -> str | None:
    words = re.split(r"[^a-z]+", name.lower())
    return next((split for split, known in _SPLITS.items() if set(known.split("|")) & set(words)), None)
