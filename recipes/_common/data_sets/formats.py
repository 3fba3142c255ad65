"""Tar, parquet and Arrow files: their rows, and copies without compression in which single values can be read."""

from __future__ import annotations

import io
import json
import os
import shutil
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line, suffix
from lightning_dopt_command.units import as_bytes

from ..errors import InputError

_FORMATS = {".parquet": "parquet", ".arrow": "arrow", ".tar": "tar", ".tgz": "tar"}
_ARROW_FILE = b"ARROW1"
"""Begins an Arrow file that is no stream."""
_BATCH = 32
_WINDOW = 1 << 13


def format_of(file: Path) -> str | None:
    """Return ``parquet``, ``arrow`` or ``tar`` for the name of a shard."""
    return _FORMATS.get(suffix(file))


@contextmanager
def blaming(file: Path) -> Iterator[None]:
    """Turn the errors of tarfile, Arrow and decoders into one line about a shard. A full disk is not its fault."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ImportError | RefusalError) or getattr(error, "errno", None):
            raise
        cause = f"cannot be read as {format_of(file)}: {first_line(error)}"
        raise RefusalError(f"{file}: {cause}; replace or remove it") from error


def class_names(file: Path) -> dict[str, list[str]]:
    """Return the names of each ``ClassLabel`` column."""
    if format_of(file) not in ("parquet", "arrow"):
        return {}
    with blaming(file), file.open("rb") as stream:
        schema = batches_of(file, stream)[0]
        # ``datasets.Features`` would refuse the types that it does not know, also in unused columns.
        features = json.loads((schema.metadata or {}).get(b"huggingface", "{}")).get("info", {}).get("features") or {}
    numbered = {each.name for each in schema if str(each.type).startswith(("int", "uint"))}  # the entry may be stale
    own = {name: each for name, each in features.items() if name in numbered and isinstance(each, dict)}
    return {name: each["names"] for name, each in own.items() if each.get("_type") == "ClassLabel"}


def table_rows(file: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows of a parquet or Arrow file. A ``ClassLabel`` has its name, and nothing is decoded."""
    names = {column: dict(enumerate(own)) for column, own in class_names(file).items()}
    for row in stored_rows(file):
        yield row | {column: known.get(row[column]) for column, known in names.items()}  # -1 means no class


def stored_rows(file: Path, size: int = _BATCH) -> Iterator[dict[str, Any]]:
    """Yield the rows of a parquet or Arrow file as they are stored. So many are converted at once."""
    with blaming(file), file.open("rb") as stream:
        for batch in batches_of(file, stream, size)[1]:
            for start in range(0, len(batch), size):
                yield from batch.slice(start, size).to_pylist()


def batches_of(file: Path, stream: BinaryIO, size: int = _BATCH) -> tuple[Any, Iterator[Any]]:
    """Return the schema and the batches. The stream of ``load_dataset`` would read a whole parquet file ahead."""
    from pyarrow import ipc, memory_map, parquet

    if format_of(file) == "parquet":
        table = parquet.ParquetFile(stream, buffer_size=1 << 20, pre_buffer=False)
        return table.schema_arrow, table.iter_batches(size, use_threads=False)
    if stream.read(len(_ARROW_FILE)) == _ARROW_FILE:
        reader = ipc.open_file(memory_map(str(file)))
        return reader.schema, map(reader.get_batch, range(reader.num_record_batches))
    batches = ipc.open_stream(memory_map(str(file)))
    return batches.schema, batches


def size_of_copy(file: Path) -> int:
    """Estimate the bytes that :func:`decompress` writes. Return 0 if binary values lie in the file as they are."""
    import pyarrow
    from pyarrow import ipc, parquet

    size = file.stat().st_size
    with blaming(file):
        if format_of(file) == "tar":
            with tarfile.open(file) as archive:
                return 0 if isinstance(archive.fileobj, io.BufferedReader) else size
        if format_of(file) == "arrow":
            with pyarrow.memory_map(str(file)) as mapped:
                allocated = pyarrow.proxy_memory_pool(pyarrow.default_memory_pool())
                if mapped.read_at(len(_ARROW_FILE), 0) != _ARROW_FILE:
                    next(iter(ipc.open_stream(mapped, memory_pool=allocated)), None)
                elif (reader := ipc.open_file(mapped, memory_pool=allocated)).num_record_batches:
                    reader.get_batch(0)
                return size if allocated.max_memory() else 0  # only compressed batches need memory of their own
        about = parquet.read_metadata(file)
    groups = [about.row_group(number) for number in range(about.num_row_groups)]
    for number, column in enumerate(about.schema):
        if "BYTE_ARRAY" in column.physical_type and column.logical_type.type == "NONE":
            chunks = (group.column(number) for group in groups)
            if any(each.compression != "UNCOMPRESSED" or "DELTA_BYTE_ARRAY" in each.encodings for each in chunks):
                return sum(group.total_byte_size for group in groups)
    return 0


def decompress(file: Path, copy: Path) -> None:
    """Write a shard again in its format, without compression. The caller holds a lock for the copy."""
    from pyarrow import ipc, parquet

    partial = copy.with_name("partial")  # with one name, a killed process leaves nothing behind for good
    try:
        with blaming(file), file.open("rb") as stream, partial.open("wb") as target:
            if format_of(file) == "tar":
                with tarfile.open(fileobj=stream) as archive:
                    unpacked: Any = archive.fileobj
                    unpacked.seek(0)
                    shutil.copyfileobj(unpacked, target)
            else:
                schema, batches = batches_of(file, stream)
                if format_of(file) == "arrow":
                    writer = ipc.new_stream(target, schema)
                else:
                    writer = parquet.ParquetWriter(target, schema, compression="none", write_statistics=False)
                with writer:
                    for batch in batches:
                        writer.write_batch(batch)
            target.flush()
            os.fsync(target.fileno())  # an index vouches for it, also after a power cut
        partial.replace(copy)
    finally:
        partial.unlink(missing_ok=True)


def start_of(content: bytes, shard: BinaryIO) -> int:
    """Return the start of a value in its shard. Arrow does not tell it. The search begins after the last one."""
    for position in (shard.tell(), 0):
        shard.seek(position)
        while len(window := shard.read(2 * len(content) + _WINDOW)) >= len(content):
            if (offset := window.find(content)) >= 0:
                return shard.seek(position + offset + len(content)) - len(content)
            position = shard.seek(position + len(content) + _WINDOW)
    raise ValueError("a value is not stored in one piece")


def announce(work: str, size: int, folder: Path, option: str) -> None:
    """Say how much is about to be written into a folder.

    Raises:
        InputError: its disk has no room for that.
    """
    free = shutil.disk_usage(folder).free
    line = f"{work} takes about {as_bytes(size)} in {folder}, where {as_bytes(free)} are free"
    if size > free:
        raise InputError(f"{line}; make room, or choose another folder with {option}")
    print(line, file=sys.stderr, flush=True)
