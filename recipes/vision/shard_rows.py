"""Stream the rows of a parquet file, an Arrow file or a tar shard, as ``datasets`` understands them. No image is decoded."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line, suffix

from ._private_datasets import samples_of_tar

_FORMATS = {".parquet": "parquet", ".arrow": "arrow", ".tar": "tar", ".tgz": "tar"}
_BATCH = 32
_TAR_BLOCK = 512


def format_of(file: Path) -> str | None:
    """Return ``parquet``, ``arrow`` or ``tar`` for the name of a shard."""
    return _FORMATS.get(suffix(file))


def rows(file: Path) -> Iterator[dict[str, Any]]:
    """Yield the rows. A ``ClassLabel`` has its name, and the entries of a sample's JSON file are columns.

    Raises:
        ValueError: the file cannot be read.
    """
    kind = format_of(file)
    try:
        yield from _of_tar(file) if kind == "tar" else _of_table(file, str(kind))
    except ImportError:
        raise
    except Exception as error:  # of tarfile, Arrow, and the decoders of a sample's files
        raise RefusalError(f"{file}: cannot be read as {kind}: {first_line(error)}; replace or remove it") from error


def _of_tar(file: Path) -> Iterator[dict[str, Any]]:
    for sample in samples_of_tar(file):
        del sample["__url__"]
        described = sample.pop("json") if isinstance(sample.get("json"), dict) else {}
        yield sample | {name: value for name, value in described.items() if name not in sample}
    if file.suffix.lower() == ".tar":
        # tarfile takes a download that broke off between two files for a complete one.
        with file.open("rb") as stream:
            stream.seek(-_TAR_BLOCK, os.SEEK_END)
            if any(stream.read()):
                raise EOFError("its end is missing")


def _of_table(file: Path, kind: str) -> Iterator[dict[str, Any]]:
    """The stream of ``load_dataset`` would read a whole parquet file ahead, so the batches come from Arrow itself."""
    import datasets
    from pyarrow import ipc, parquet

    with file.open("rb") as stream:
        if kind == "parquet":
            table = parquet.ParquetFile(stream, buffer_size=1 << 20, pre_buffer=False)
            schema, batches = table.schema_arrow, table.iter_batches(_BATCH)
        else:
            batches = ipc.open_stream(stream)
            schema = batches.schema
        names = {
            column: dict(enumerate(feature.names))
            for column, feature in datasets.Features.from_arrow_schema(schema).items()
            if isinstance(feature, datasets.ClassLabel)
        }
        for batch in batches:
            for row in batch.to_pylist():
                yield row | {column: known.get(row[column]) for column, known in names.items()}  # -1 means no class
