"""Find data files, and read their lines in any common compression and encoding."""

from __future__ import annotations

import bz2
import codecs
import gzip
import lzma
import os
import re
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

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
_COMPRESSED = (".gz", ".bz2", ".xz")
_OPENERS: dict[bytes, Callable[..., Any]] = {b"\x1f\x8b": gzip.open, b"BZh91AY": bz2.open, b"\xfd7zXZ": lzma.open}
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16, which begins with the same bytes
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8",
}
_NOTES = re.compile(r"(readme|license|licence|notice|dataset_infos?)(\.|$)", re.IGNORECASE)
_SPLITS = {"train": "train|training", "val": "val|valid|validation|dev|eval", "test": "test"}
_UNDECODED = re.compile("[\udc80-\udcff]")
_KNOWN = f"{', '.join(FORMATS)}, also with {', '.join(_COMPRESSED)}"


def format_of(file: Path) -> str | None:
    """Return the format of a file by its name, or ``None`` if it is no data file."""
    plain = file.with_suffix("") if file.suffix.lower() in _COMPRESSED else file
    return FORMATS.get(plain.suffix.lower())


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
    visible = sorted(file for file in _walk(root) if not _NOTES.match(file.name))
    files = [file for file in visible if format_of(file) is not None]
    if not files:
        raise InputError(f"{option}={path}: the folder has no data file; known are {_KNOWN}")
    if others := [file for file in visible if format_of(file) is None]:
        rank_zero_warn(f"{path}: {len(others)} file(s) of unknown format are left out, such as {others[0]}")
    return files


def _walk(root: Path) -> Iterator[Path]:
    def refuse(error: OSError) -> None:
        raise InputError(f"{error.filename}: {error.strerror}")

    seen = set()
    for folder, folders, names in os.walk(root, onerror=refuse, followlinks=True):
        seen.add(os.path.realpath(folder))
        folders[:] = [f for f in folders if not _hidden(f) and os.path.realpath(Path(folder, f)) not in seen]
        yield from (Path(folder, name) for name in names if not _hidden(name))


def _hidden(name: str) -> bool:
    return name.startswith((".", "~$")) or name in ("__MACOSX", "Thumbs.db", "desktop.ini")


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


def lines(file: Path, encoding: str | None) -> Iterator[str]:
    r"""Yield the lines of a file, each with ``\n`` for its ending.

    Args:
        file: It may be compressed.
        encoding: For files without a byte order mark; ``None`` means UTF-8, or UTF-16 if the first bytes look so.

    Raises:
        InputError: the file cannot be read, is cut off, or has another encoding.
    """
    number = 0
    try:
        with file.open("rb") as raw:
            start = raw.read(8)
        opener = next((opener for magic, opener in _OPENERS.items() if _same_magic(start, magic)), open)
        with opener(file, "rb") as binary:
            encoding = _encoding(binary.read(64), encoding)
        with opener(file, "rt", encoding=encoding, errors="surrogateescape") as text:
            for number, line in enumerate(text, 1):
                if "\0" in line:
                    raise InputError(f"{file}, line {number}: has a NUL character; is it a binary or damaged file?")
                if _UNDECODED.search(line):
                    raise InputError(
                        f"{file}, line {number}: not {encoding.upper()} text; save the file as UTF-8, or name its "
                        "encoding, such as --data.encoding cp1252"
                    )
                yield line.removeprefix("\ufeff")  # also within files that were concatenated
    except (OSError, EOFError, UnicodeError, zlib.error, lzma.LZMAError) as error:
        place = f"{file}, after line {number}" if number else file
        raise InputError(f"{place}: cannot be read: {first_line(error)}") from error


def _same_magic(start: bytes, magic: bytes) -> bool:
    return re.sub(rb"^BZh\d", b"BZh9", start).startswith(magic)  # the digit is bzip2's level


def _encoding(start: bytes, given: str | None) -> str:
    marked = next((name for mark, name in _MARKS.items() if start.startswith(mark)), given)
    if marked is not None:
        return marked
    if start[1::2].count(0) > len(start) / 4:
        return "utf-16-le"
    return "utf-16-be" if start[::2].count(0) > len(start) / 4 else "utf-8"


def first_line(error: BaseException) -> str:
    """Shorten another library's error to its first line."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]
