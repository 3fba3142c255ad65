"""One document in each file and a folder for each class, as IMDB and 20 Newsgroups are published."""

from __future__ import annotations

import re
from itertools import islice
from pathlib import Path

from lightning_dopt.files import FileError, lines, suffix

from ..._common.data_sets.layouts import Place
from ..._common.splits import names_of_splits
from ..._common.wording import listed, warn
from ..finetune.files import format_of
from .records import LabeledColumns

_UNLABELED = ("unsup", "unlabeled", "unlabelled")


def by_folders(root: Path, files: list[Path], encoding: str | None) -> dict[Path, Place]:
    """Return the split and the class of each document; nothing if the files are not laid out so.

    The class is the outermost folder that is no split and that not all documents share.
    """
    documents = [file for file in files if format_of(file) == "text" or not suffix(file)]
    folders = {file: file.relative_to(root).parts[:-1] for file in documents}
    splits = names_of_splits({name for names in folders.values() for name in names})
    inner = {file: [name for name in names if name not in splits] for file, names in folders.items()}
    inner = {file: names for file, names in inner.items() if names}
    while len({names[0] for names in inner.values()}) == 1 and any(names[1:] for names in inner.values()):
        inner = {file: names[1:] for file, names in inner.items() if names[1:]}
    tables = [file for file in files if format_of(file) not in (None, "text")]
    are_most = len(inner) > 1 and 2 * len(inner) >= len(files)
    if not are_most or any(_has_rows(file, encoding) for file in (next(iter(inner)), *tables)):
        return {}
    found: dict[Path, Place] = {}
    for file, names in inner.items():
        if names[0].lower() not in _UNLABELED:
            split = next((splits[name] for name in folders[file] if name in splits), "train")
            found[file] = split, names[0]
    if others := [file for file in files if file not in found]:
        warn(f"{root}: {len(others):,} file(s) without a class are left out: {listed(others, 3)}")
    return found


def _has_rows(file: Path, encoding: str | None) -> bool:
    """Check for a file that names the columns of texts and labels in its first line."""
    if format_of(file) in ("parquet", "arrow"):
        return True
    try:
        head = "".join(islice(filter(str.strip, lines(file, encoding, longest=100_000)), 1))
    except FileError:  # it is reported when the file is read
        return False
    return bool(LabeledColumns(None).fit(re.split(r'[,;\t|"]', head)))
