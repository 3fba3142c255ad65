"""Read single tensors of a pretrained model, and download only the files that hold them."""

from __future__ import annotations

import json
import math
import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, BinaryIO, NamedTuple

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line, read_text

_SINGLE = "model.safetensors"
_INDEX = "model.safetensors.index.json"
_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
_CHUNK = 1 << 20
"""Elements that are read and converted at a time."""
_LARGEST_HEADER = 100_000_000
_SAMPLE = 1 << 12


class _File(NamedTuple):
    path: str
    entries: dict[str, Any]
    start: int
    """The position at which the header ends."""


class WeightFiles:
    """The safetensors files of a model. They are read, not mapped: a mapped file counts whole against limits on memory.

    The reader of ``safetensors`` 0.8 maps a file to open it, also with ``backend="pread"``, and reads a whole tensor for a slice.

    Args:
        name: On the hub, or a folder.

    Raises:
        ValueError: the model has no such files.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._opened: dict[str, _File] = {}
        index = None
        if not os.path.isfile(os.path.join(name, _SINGLE)):  # transformers prefers it, too
            try:
                index = self._fetch(_INDEX)
            except OSError as error:
                self._open_single_instead(error)
        self.file_of: dict[str, str]
        """The file of each tensor."""
        if index is None:
            self.file_of = dict.fromkeys(self._file(_SINGLE).entries, _SINGLE)
        else:
            self.file_of = dict(json.loads(read_text(index))["weight_map"])

    def _open_single_instead(self, error: OSError) -> None:
        """A missing index and a hub that does not answer raise the same class of error."""
        try:
            self._file(_SINGLE)
        except OSError as second:
            if error.__cause__ is None:  # the hub has answered that there is no index
                raise
            raise RefusalError(f"the hub has failed to send {_INDEX}; try again ({first_line(error)})") from second

    def read(self, key: str, dtype: torch.dtype | None = None) -> Tensor:
        """Read a tensor, and convert it to ``dtype`` if that is given."""
        with self._at(key) as (entry, stream):
            if entry["dtype"] not in _DTYPES:
                raise RefusalError(f"{key} is stored as {entry['dtype']}; take the unquantized model")
            stored = _DTYPES[entry["dtype"]]
            first, last = entry["data_offsets"]
            if last - first != math.prod(entry["shape"]) * stored.itemsize:
                raise _damaged(stream.name)
            tensor = torch.empty(entry["shape"], dtype=dtype or stored)
            for chunk in torch.split(tensor.view(-1), _CHUNK):
                data = bytearray(stream.read(len(chunk) * stored.itemsize))
                chunk.copy_(torch.frombuffer(data, dtype=stored))
        return tensor

    def samples(self) -> dict[str, int]:
        """Return hashes of the first bytes of each tensor in the files that have been opened, or that the folder has."""
        hashes = {}
        for key, file in self.file_of.items():
            if file in self._opened or os.path.isfile(os.path.join(self.name, file)):
                with self._at(key) as (entry, stream):
                    first, last = entry["data_offsets"]
                    hashes[key] = zlib.crc32(stream.read(min(_SAMPLE, last - first)))
        return hashes

    @contextmanager
    def _at(self, key: str) -> Iterator[tuple[dict[str, Any], BinaryIO]]:
        file = self._file(self.file_of[key])
        if key not in file.entries:
            raise RefusalError(f"{file.path} lacks {key}, although {_INDEX} lists it; download the model again")
        with open(file.path, "rb") as stream:
            stream.seek(file.start + file.entries[key]["data_offsets"][0])
            yield file.entries[key], stream

    def _fetch(self, file: str) -> str:
        from transformers.utils.hub import cached_file

        path = cached_file(self.name, file)
        if path is None:
            raise FileNotFoundError(f"{self.name} has no {file}")
        return str(path)

    def _file(self, file: str) -> _File:
        if file not in self._opened:
            self._opened[file] = _open(self._fetch(file))
        return self._opened[file]


def _open(path: str) -> _File:
    """Read the header of a file: its length in eight bytes, then JSON."""
    with open(path, "rb") as stream:
        length = int.from_bytes(stream.read(8), "little")
        if length > _LARGEST_HEADER:
            raise _damaged(path)
        try:
            entries = dict(json.loads(stream.read(length)))
            entries.pop("__metadata__", None)
            end = max(entry["data_offsets"][1] for entry in entries.values())
        except (ValueError, TypeError, LookupError) as error:
            raise _damaged(path) from error
    if 8 + length + end != os.path.getsize(path):
        raise _damaged(path)
    return _File(path, entries, 8 + length)


def _damaged(path: str) -> RefusalError:
    return RefusalError(f"{path} is damaged or incomplete; download it again")
