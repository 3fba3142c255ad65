"""The private parts of ``datasets`` with which earlier runs read tar files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any


def samples_of_tar(file: Path) -> Iterator[dict[str, Any]]:
    """Yield the samples of a WebDataset shard, with images as bytes.

    ``load_dataset`` takes the columns from the first five samples, and fails if JPEG and PNG files are mixed.
    """
    from datasets.packaged_modules.webdataset.webdataset import WebDataset
    from datasets.utils.file_utils import ArchiveIterable

    with file.open("rb") as stream:
        yield from WebDataset._get_pipeline_from_tar(str(file), ArchiveIterable._iter_tar(stream))
