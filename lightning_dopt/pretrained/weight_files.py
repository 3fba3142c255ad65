"""Read single tensors of a pretrained model, and download only the files that hold them."""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line, read_text

_SINGLE = "model.safetensors"
_INDEX = "model.safetensors.index.json"
_DTYPES = ("F64", "F32", "F16", "BF16", "I64", "U8", "BOOL")
_SAMPLE = 1 << 10


class WeightFiles:
    """The safetensors files of a model. A file is opened for each tensor, so that its mapped pages are released again.

    Args:
        name: On the hub, or a folder.

    Raises:
        ValueError: the model has no such files.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._paths: dict[str, str] = {}
        index = None
        if not os.path.isfile(os.path.join(name, _SINGLE)):  # transformers prefers it, too
            try:
                index = self._fetch(_INDEX)
            except OSError as error:
                self._open_single_instead(error)
        self.file_of: dict[str, str]
        """The file of each tensor."""
        if index is None:
            with self._open(_SINGLE) as tensors:
                self.file_of = dict.fromkeys(tensors.keys(), _SINGLE)
        else:
            self.file_of = dict(json.loads(read_text(index))["weight_map"])

    def _open_single_instead(self, error: OSError) -> None:
        """A missing index and a hub that does not answer raise the same class of error."""
        try:
            self._path(_SINGLE)
        except OSError as second:
            if error.__cause__ is None:  # the hub has answered that there is no index
                raise
            raise RefusalError(f"the hub has failed to send {_INDEX}; try again ({first_line(error)})") from second

    def read(self, key: str, dtype: torch.dtype | None = None) -> Tensor:
        """Read a tensor, and convert it to ``dtype`` if that is given."""
        with self._open(self.file_of[key]) as tensors:
            if (stored := tensors.get_slice(key).get_dtype()) not in _DTYPES:
                raise RefusalError(f"{key} is stored as {stored}; take the unquantized model")
            tensor: Tensor = tensors.get_tensor(key)
            return tensor.to(dtype or tensor.dtype, copy=True)

    def samples(self) -> dict[str, int]:
        """Return hashes of the first elements of each tensor in the files that have been opened, or that the folder has."""
        hashes = {}
        for key, file in self.file_of.items():
            if file in self._paths or os.path.isfile(os.path.join(self.name, file)):
                with self._open(file) as tensors:
                    first = tensors.get_tensor(key).flatten()[:_SAMPLE]
                    hashes[key] = zlib.crc32(first.view(torch.uint8).numpy().tobytes())
        return hashes

    @contextmanager
    def _open(self, file: str) -> Iterator[Any]:
        from safetensors import SafetensorError, safe_open

        path = self._path(file)
        try:
            with safe_open(path, "pt") as tensors:
                yield tensors
        except SafetensorError as error:
            raise RefusalError(f"{path} is damaged or incomplete; download it again ({first_line(error)})") from error

    def _fetch(self, file: str) -> str:
        from transformers.utils.hub import cached_file

        path = cached_file(self.name, file)
        if path is None:
            raise FileNotFoundError(f"{self.name} has no {file}")
        return str(path)

    def _path(self, file: str) -> str:
        if file not in self._paths:
            self._paths[file] = self._fetch(file)
        return self._paths[file]
