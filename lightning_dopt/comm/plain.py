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
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm import direct, hosting, outside
from lightning_dopt.comm.groups import device_of

T = TypeVar("T")

_SHORT = 1912  # torch.save takes about 1,300 bytes for the smallest value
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

    def send(box: Tensor) -> list[Tensor]:
        box = box.to(device)
        dist.broadcast(box, source, group=group)
        outside.count_broadcast(box.nbytes, source, group)
        return [box.cpu()]

    (data,) = _in_boxes(pack(value) if mine else torch.empty(0, dtype=torch.uint8, device="cpu"), send)
    return value if mine else unpack(data)


def all_gather(value: T, group: dist.ProcessGroup | None = None) -> list[T]:
    """Gather plain data from all ranks of a group, in the order of the ranks. Collective.

    Raises:
        TypeError: a value is not plain data.
    """

    def send(box: Tensor) -> list[Tensor]:
        return direct.gather(box.to(device_of(group)), direct.Tag.PLAIN_DATA, group)

    return [unpack(data) for data in _in_boxes(pack(value), send)]


def _in_boxes(data: Tensor, send: Callable[[Tensor], list[Tensor]]) -> list[Tensor]:
    """Pass bytes through a collective that needs equal lengths. Short ones travel with their length, in a single call."""
    length = torch.tensor([len(data)], device="cpu").view(torch.uint8)
    first = torch.cat([length, data]) if len(data) <= _SHORT else length
    boxes = send(_padded(first, len(length) + _SHORT))
    lengths = [int(box[: len(length)].view(torch.int64)) for box in boxes]
    contents = [box[len(length) :] for box in boxes]
    if max(lengths) > _SHORT:
        contents = send(_padded(data, max(lengths)))
    return [content[:end] for content, end in zip(contents, lengths, strict=True)]


def _padded(data: Tensor, length: int) -> Tensor:
    if len(data) == length:
        return data
    box = data.new_zeros(length)
    box[: len(data)] = data
    return box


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
