"""Lists of images without a header, such as ``meta/test.txt``, and where they lie."""

from __future__ import annotations

import glob
import re
from pathlib import Path

from lightning_dopt.files import Table, lines, suffix, walk

from .._common import unread
from .._common.splits import split_of
from .reading import SUFFIXES, is_image

_PATH = re.compile(rf"(?i)(?!(?:[\da-f-]+ )+\S+/)([^\t,;]+?(?:{'|'.join(SUFFIXES)})\b|[^\t,;]+/[^\s,;]+|[^\s,;]+)|\S+")
"""The first cell of a line. It may have spaces, unless it is an id before a path."""


def is_list(name: str) -> bool:
    """Check whether a file may name splits or labels. Only its content tells whether it does."""
    file = name.rpartition("/")[2]
    is_plain = suffix(file) in (".txt", ".lst", ".list", ".mat")
    return is_plain and bool(unread.split_of_list(Path(file)) or unread.ABOUT_DATA.search(file))


def about(root: Path) -> list[Path]:
    """Return the files next to a folder that may list its images, also in neighbors that are no other sets of images."""
    parent = root.parent if root.name not in ("", "..") else root / ".."
    found = [parent / name for name in glob.glob("*/*.[tlmc][xsa][tv]", root_dir=parent)]
    sets = {
        folder for folder in {file.parent for file in found} if any(is_image(file.suffix) for file in walk(folder, []))
    }
    found = [*unread.beside(root), *(file for file in found if file.parent not in sets)]
    # Next to train/, test.csv is about test/, whose images may have the same names.
    taken = {None, *(split_of(each.name) for each in parent.iterdir() if each.is_dir())} if split_of(root.name) else ()
    return [file for file in found if split_of(file.name) not in taken]


def read_list(file: Path) -> Table:
    """Open a list as a table whose columns are named by their positions, from ``"0"``."""
    texts = {number: text.strip() for number, text in enumerate(_lines(file), 1) if text.strip()[:1] not in "#"}
    if len(texts) > 2 and texts[min(texts)].isdigit() and not texts[max(texts)].isdigit():
        del texts[min(texts)]  # the number of rows
    rows = [_cells(text, r"\s*[\t,;]\s*| +") for text in texts.values()]
    if len(set(map(len, rows))) > 1:  # labels such as "Boeing 707"
        rows = [_cells(text, r"\s*[\t,;]\s*") for text in texts.values()]
    header = [str(k) for k in range(max(map(len, rows), default=0))]
    if len(header) == 2 and re.search("train.*test.*split|partition|^splits?$", file.stem.lower()):
        header[1] = "is_train" if "train" in file.stem.lower() else "split"
        ids = file.with_name("images.txt")  # such a list may have the ids of the images in place of their paths
        paths = {cells[0]: cells[-1] for _, cells in read_list(ids).rows} if ids.exists() else {}
        rows = [[paths.get(cells[0], cells[0]), *cells[1:]] for cells in rows]
    return Table(header, 0, "", zip(texts, rows, strict=True))


def _cells(text: str, gap: str) -> list[str]:
    first = next(_PATH.finditer(text))
    return [cell.strip('"') for cell in (first[0], *re.split(gap, text[first.end() :].strip())) if cell]


def _lines(file: Path) -> list[str]:
    if suffix(file) != ".mat":
        return list(lines(file))
    from scipy.io import loadmat, matlab

    try:
        return list(map(str, loadmat(file, simplify_cells=True, variable_names=["file_list"]).get("file_list", ())))
    except (matlab.MatReadError, NotImplementedError, IndexError) as error:
        raise ValueError(f"{file}: {error}") from error
