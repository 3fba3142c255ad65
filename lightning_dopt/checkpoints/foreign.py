"""Checkpoints among the machines of ``dopt host`` and ``dopt join``. A checkpoint is a pickle, so none loads another's."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.comm import relayed
from lightning_dopt.comm.relayed import encoding
from lightning_dopt.errors import RefusalError
from lightning_dopt_command.relay import client
from lightning_dopt_command.store.host.objects import OBJECTS, UPLOADS

_NOT_RESTORED = ("hyper_parameters", "hparams_type", "datamodule_hyper_parameters", "datamodule_hparams_type")
"""Entries that often hold objects, and that a Trainer does not read."""


def refuse_path(path: Any) -> None:
    """Refuse to load from a place that other machines can write. They take part in choosing the path.

    Raises:
        ValueError: ranks are relayed, and the path is an address or lies in the host's store.
    """
    if not (path and relayed.is_active()):
        return
    is_chained = "::" in str(path)
    if whole_files.is_local(path) and not is_chained and not str(path).startswith("data:"):
        real = Path(whole_files.real(path)).resolve()
        if not any(real.is_relative_to((client.folder() / name).resolve()) for name in (OBJECTS, UPLOADS)):
            return
    raise RefusalError(
        f"{path}: another machine could have written this checkpoint, and loading it could run code; under `dopt host` "
        "and `dopt join`, copy it to the first machine's disk if you trust it"
    )


def contents(path: str, longest: int) -> Iterator[Tensor]:
    """Yield the contents of this machine's checkpoint as plain data, in parts of at most ``longest`` bytes.

    Raises:
        OSError: it holds other objects.
    """
    refuse_path(path)
    state = torch.load(whole_files.real(path), map_location="cpu", mmap=True, weights_only=False)
    for name in _NOT_RESTORED:
        if name in state and not _is_plain(state[name]):
            del state[name]
    try:
        parts = encoding.to_parts(state)
    except TypeError as error:
        raise OSError(f"{error}; copy {path} to the other machines yourself") from error
    # Each part costs round trips, so small ones are joined.
    waiting: list[Tensor] = []
    length = 0
    for piece in (piece for part in parts for piece in torch.split(part, longest)):
        if length + piece.numel() > longest:
            yield torch.cat(waiting)
            waiting, length = [], 0
        waiting.append(piece)
        length += piece.numel()
    yield torch.cat(waiting)


def _is_plain(value: Any) -> bool:
    try:
        encoding.to_parts(value)
    except TypeError:
        return False
    return True


def write(parts: Iterator[Tensor], path: str) -> None:
    """Write a checkpoint of this machine's own from the :func:`contents` of another's."""
    data = bytearray()
    for part in parts:
        data += part.numpy().data
    if data:  # otherwise the sender has failed, and says why
        torch.save(encoding.from_tensor(torch.frombuffer(data, dtype=torch.uint8)), path)
