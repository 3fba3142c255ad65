"""Stream the rows of a shard without compression. No image is decoded."""

from __future__ import annotations

import json
import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from .._common.data_sets import tar
from .._common.data_sets.formats import format_of, table_rows
from .._common.unread import candidates
from . import labels, lists
from .reading import is_image


def rows(file: Path, columns: Sequence[str] | None) -> Iterator[dict[str, Any]]:
    """Yield the rows. A tar file has one for each sample of WebDataset, or without labels one for each file."""
    if format_of(file) != "tar":
        for row in table_rows(file):
            # `datasets` converts the JSON file of a sample into one column.
            entries = json.loads(row["json"]) if isinstance(row.get("json"), str) else row.get("json")
            yield entries | {name: row[name] for name in row if name != "json"} if isinstance(entries, dict) else row
        return
    wanted = (columns or ())[1:] or labels.LABELS
    members = tar.members_of(file)
    samples = tar.samples_of(members, {"json", *(columns or ()), *wanted})
    fields = {posixpath.basename(each.name).partition(".")[2] for each in members if each.name.endswith(".cls")}
    if fields and all(len(files) == 1 for _, files in samples):  # 1.input.jpg and 1.output.cls are one sample
        samples = tar.samples_of(members, fields)
    samples.sort(key=lambda sample: [member.start for field, member in sample.files.items() if is_image(field)])
    # Without folders the class can only be an entry of the JSON files, so an error should list those.
    is_described = all("/" not in key and "json" in files for key, files in samples)
    with file.open("rb") as stream:
        with_images = (_columns(files, stream, wanted) for _, files in samples if any(map(is_image, files)))
        if is_described or any(labels.column_among(row, columns or wanted) for row in with_images):
            for key, files in samples:
                images = {field: member.read(stream) for field, member in files.items() if is_image(field)}
                yield _columns(files, stream, wanted) | images | {"__key__": key}
            return
        unpacked = _about_images([member.name for member in members])
        for member in members:
            key, ending = posixpath.splitext(member.name)
            is_read = is_image(ending) or member.name in unpacked
            content = member.read(stream) if is_read else None
            yield {"__key__": key, "__path__": member.name, ending[1:]: content}


def _about_images(names: Sequence[str]) -> set[str]:
    """Return the files of an archive that may name labels or splits, and that would be opened in its folder."""
    images = labels.file_names(filter(is_image, names))
    others = {Path(name): name for name in names if not is_image(name)}
    tables = {name for name in others.values() if labels.is_table(name) or lists.is_list(name)}
    # A file with the name of an image describes that image alone.
    unread = candidates(file for file in others if file.stem.casefold() not in images)
    return tables.union(others[file] for file in unread)


def _columns(files: dict[str, tar.Member], stream: BinaryIO, wanted: Sequence[str]) -> dict[str, Any]:
    """Return the entries of a sample's JSON file, and its other files. Of those, only label and split are read."""
    row: dict[str, Any] = dict.fromkeys(files)
    for field in filter(None, (labels.column_among(files, names) for names in (wanted, labels.SPLITS))):
        row[field] = files[field].decoded(stream)
    if "json" in files and isinstance(entries := files["json"].decoded(stream), dict):
        del row["json"]
        return entries | row
    return row
