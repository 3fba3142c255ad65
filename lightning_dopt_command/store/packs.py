"""Old records of a host, compressed into few files. They can be read as before, but listings leave them out.

They are not deleted, since a machine that wakes up would create a missing one again, and fork the run.
A pack is ``packed-rounds/<first>-<last>``: with gzip, a line of JSON with the length of each record, and then the records.
"""

from __future__ import annotations

import gzip
import io
import json
import os
import re
import zlib
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path

from lightning_dopt_command import atomic
from lightning_dopt_command.system import held
from lightning_dopt_command.system.files import to_disk

RECORDS, FOLDER = "rounds", "packed-rounds"
LOOSE = 832
"""The newest records stay single files: those of the 200 rounds that ``dopt status`` reads."""
IN_A_PACK = 256
_RECORD = re.compile(r"\d{10}")
_PACK = re.compile(r"\d{10}-\d{10}")


def loose(run: Path) -> list[str]:
    """Return the names of the records of a run that are single files, in order."""
    return _listed(run / RECORDS, _RECORD)


def due(run: Path) -> list[list[str]]:
    """Return the names of the records for each new pack. The first record stays, since every start reads it."""
    old = loose(run)[1:-LOOSE]
    return [old[end - IN_A_PACK : end] for end in range(IN_A_PACK, len(old) + 1, IN_A_PACK)]


def write(run: Path, names: list[str]) -> None:
    """Move records into a pack. Their files are deleted only once it is on the disk."""
    records = {name: (run / RECORDS / name).read_bytes() for name in names}
    head = json.dumps({name: len(data) for name, data in records.items()}).encode()
    content = gzip.compress(b"".join([head, b"\n", *records.values()]), compresslevel=6)
    atomic.write(run / FOLDER / f"{names[0]}-{names[-1]}", content)
    to_disk(run / FOLDER)
    to_disk(run)
    for name in names:
        held.remove(run / RECORDS / name)


def covering(path: Path) -> list[Path]:
    """Return the packs with the step of a record's file. After a crash during packing there may be two."""
    if path.parent.name != RECORDS:
        return []
    folder = path.parent.with_name(FOLDER)
    return [folder / name for name in _listed(folder, _PACK) if name[:10] <= path.name <= name[11:]]


def read(path: Path) -> bytes | None:
    """Return what the file of a record has held; ``None`` if no pack has it."""
    for pack in covering(path):
        data = _unpacked(pack.read_bytes()).get(path.name)
        if data is not None:
            return data
    return None


def backwards(run: Path, last: str) -> Iterator[tuple[str, bytes]]:
    """Yield the packed records up to a name, the newest first."""
    for pack in reversed(_listed(run / FOLDER, _PACK)):
        if pack[:10] <= last:
            records = _unpacked((run / FOLDER / pack).read_bytes())
            yield from ((name, data) for name, data in reversed(records.items()) if name <= last)


@lru_cache(maxsize=2)
def _unpacked(content: bytes) -> dict[str, bytes]:
    """Return the records of a pack; none if it is damaged."""
    try:
        head, _, body = gzip.decompress(content).partition(b"\n")
        lengths = json.loads(head)
    except (OSError, EOFError, ValueError, zlib.error):
        return {}
    stream = io.BytesIO(body)
    return {name: stream.read(length) for name, length in lengths.items()}


def _listed(folder: Path, pattern: re.Pattern[str]) -> list[str]:
    try:
        return sorted(filter(pattern.fullmatch, os.listdir(folder)))
    except (FileNotFoundError, NotADirectoryError):
        return []
