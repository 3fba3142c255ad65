"""Send plain data between processes: numbers, strings, tensors, arrays, paths, and lists, tuples and dictionaries of them.

Received data is loaded with ``weights_only=True``, so that no code from another process is executed. Between the
machines of ``dopt host`` and ``dopt join`` nothing is unpickled at all.
"""

from __future__ import annotations

import codecs
import io
import pathlib
import pickle
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm import hosting, outside
from lightning_dopt.comm.groups import device_of

T = TypeVar("T")

_LARGE = 1 << 20  # bytes from which a message is not loaded on trial before it is sent

_scalar: Any = np.float64(0).__reduce__()[0]
_array: Any = np.empty(0).__reduce__()[0]
_dtypes = {type(np.dtype(code)) for code in np.typecodes["AllInteger"] + np.typecodes["AllFloat"] + "?SU"}
_TYPES = [type(pathlib.Path()), np.ndarray, np.dtype, _scalar, _array, *_dtypes, codecs.encode]
"""Safe types that torch refuses by default: they only hold data. Pickle writes bytes with the last, which torch 2.4 refuses."""
_lock = threading.Lock()
_blocks = 0
_added = ExitStack()


@contextmanager
def allowed() -> Iterator[None]:
    """Within the block, ``torch.load(weights_only=True)`` takes all plain data. Blocks may overlap, also in several threads."""
    global _blocks
    with _lock:
        if not _blocks:
            theirs = set(torch.serialization.get_safe_globals())  # what the user has allowed must stay allowed
            _added.enter_context(_safe_globals([kind for kind in _TYPES if kind not in theirs]))
        _blocks += 1
    try:
        yield
    finally:
        with _lock:
            _blocks -= 1
            if not _blocks:
                _added.close()


@contextmanager
def _safe_globals(kinds: list[Any]) -> Iterator[None]:
    if hasattr(torch.serialization, "safe_globals"):
        with torch.serialization.safe_globals(kinds):
            yield
        return
    torch.serialization.add_safe_globals(kinds)  # torch 2.4
    yield
    theirs = [kind for kind in torch.serialization.get_safe_globals() if kind not in kinds]
    torch.serialization.clear_safe_globals()
    torch.serialization.add_safe_globals(theirs)


def pack(value: Any) -> Tensor:
    """Serialize plain data to a uint8 tensor in host memory.

    Raises:
        TypeError: the value is not plain data.
    """
    if relay := hosting.current().relay:
        return relay.pack(value)
    file = io.BytesIO()
    try:
        torch.save(value, file)
        data = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
        if data.numel() < _LARGE:  # larger values are states that the package itself sends
            unpack(data)  # so that the sender gets the error, not its receivers
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise TypeError(
            f"{type(value).__name__} cannot be sent: ranks take only plain data from each other, such as numbers, texts, tensors "
            f"and lists of them ({str(error).splitlines()[0]}); torch.serialization.add_safe_globals on all ranks allows more types"
        ) from error
    return data


def unpack(data: Tensor) -> Any:
    """Deserialize the result of :func:`pack`.

    Raises:
        TypeError: the value is not plain data.
    """
    if relay := hosting.current().relay:
        return relay.unpack(data)
    try:
        with allowed():
            return torch.load(io.BytesIO(data.numpy().tobytes()), map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        named = [line.strip() for line in str(error).splitlines() if "GLOBAL" in line]
        raise TypeError((named or ["no plain data"])[0]) from error


def broadcast(value: T, source: int, group: dist.ProcessGroup | None = None) -> T:
    """Broadcast plain data from global rank ``source`` to all ranks of a group. Collective.

    Raises:
        TypeError: the value is not plain data.
    """
    mine = dist.get_rank() == source
    device = device_of(group)
    data = pack(value) if mine else torch.empty(0, dtype=torch.uint8)
    size = torch.tensor([data.numel()], device=device)
    dist.broadcast(size, source, group=group)
    box = data.to(device) if mine else torch.empty(int(size), dtype=torch.uint8, device=device)
    dist.broadcast(box, source, group=group)
    outside.count_broadcast(box.nbytes + size.nbytes, source, group)
    if mine:
        return value
    return unpack(box.cpu())


def all_gather(value: T, group: dist.ProcessGroup | None = None) -> list[T]:
    """Gather plain data from all ranks of a group, in the order of the ranks. Collective.

    Raises:
        TypeError: a value is not plain data.
    """
    data = pack(value)
    device = device_of(group)
    sizes = torch.zeros(dist.get_world_size(group), dtype=torch.int64, device=device)
    sizes[dist.get_rank(group)] = data.numel()
    dist.all_reduce(sizes, group=group)
    box = torch.zeros(int(sizes.max()), dtype=torch.uint8, device=device)  # all_gather needs equal lengths
    box[: data.numel()] = data.to(device)
    boxes = [torch.empty_like(box) for _ in sizes]
    dist.all_gather(boxes, box, group=group)
    outside.count_all_reduce(sizes.nbytes, group)
    outside.count_all_gather(box.nbytes, group)
    return [unpack(other[:size].cpu()) for other, size in zip(boxes, sizes.tolist(), strict=True)]


def send(value: Any, target: int) -> None:
    """Send plain data to a rank, which must call :func:`receive`."""
    device = device_of(None)
    data = pack(value).to(device)
    dist.send(torch.tensor([data.numel()], device=device), target)
    dist.send(data, target)
    outside.count(data.nbytes + 8)


def receive(source: int) -> Any:
    """Receive plain data from a rank that calls :func:`send`.

    Raises:
        TypeError: the value is not plain data.
    """
    device = device_of(None)
    size = torch.zeros(1, dtype=torch.int64, device=device)
    dist.recv(size, source)
    box = torch.empty(int(size), dtype=torch.uint8, device=device)
    dist.recv(box, source)
    return unpack(box.cpu())
