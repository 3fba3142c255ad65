"""Races between streams, found without a GPU: operations on the CPU, each noted on the stream that it would run on.

A stream runs its operations in order; between streams only ``wait_stream`` and the wait for a transfer make an order. An operation
that touches memory which another stream uses, in no order, is a race. So is memory that is used again while another stream
still reads it: the allocator of a GPU gives free memory back to the stream that it was first allocated on.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

Clock = dict[int, int]
"""How much of each stream is known to be over."""


class Stream:
    """A pretended stream; ``seen[s]`` operations of stream ``s`` are over before its next one."""

    def __init__(self, *_: object) -> None:
        self.seen: Clock = {id(self): 0}

    def wait_stream(self, other: Stream) -> None:
        """Everything that was asked of the other stream comes first."""
        for stream, count in other.seen.items():
            self.seen[stream] = max(self.seen.get(stream, 0), count)


@dataclass
class Use:
    """One use of some bytes by one stream."""

    start: int
    end: int
    stream: int
    time: int
    writes: bool
    what: str


@dataclass
class Block:
    """Memory of one storage."""

    alive: StorageWeakRef
    stream: Stream
    uses: list[Use] = field(default_factory=list)


class Streams(TorchDispatchMode):
    """While it is on, has the functions of ``torch.cuda`` that choose streams, and raises where two of them race."""

    Stream = Stream

    def __init__(self) -> None:
        super().__init__()
        self.now, self.wire = Stream(), Stream()
        self.blocks: dict[int, Block] = {}
        self.free: list[Block] = []
        self.streams = 0
        """How often another stream than the first was chosen."""

    def current_stream(self, *_: object) -> Stream:
        return self.now

    @contextmanager
    def stream(self, stream: Stream) -> Iterator[None]:
        before, self.now = self.now, stream
        self.streams += 1
        try:
            yield
        finally:
            self.now = before

    def transferred(self) -> None:
        """The current stream waits for the transfers."""
        self.now.wait_stream(self.wire)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        stream = self.now
        if func.namespace == "c10d":
            self.wire.wait_stream(stream)
            stream = self.wire
        stream.seen[id(stream)] += 1
        self._reused(stream)
        schema = func._schema
        given = [*zip(schema.arguments, args, strict=False)]
        given += [(a, kwargs[a.name]) for a in schema.arguments if a.name in kwargs]
        if func.is_view or func._opname.startswith("new_") or func._opname.endswith("_like"):
            given = []  # asks for shape and type only
        for argument, value in given:
            writes = func.namespace == "c10d" or (argument.alias_info is not None and argument.alias_info.is_write)
            self._used(value, writes, stream, str(func))
        out = func(*args, **kwargs)
        for result, value in zip(schema.returns, out if len(schema.returns) > 1 else [out], strict=False):
            self._used(value, result.alias_info is None, stream, str(func))
        return out

    def _used(self, value: Any, writes: bool, stream: Stream, what: str) -> None:
        for tensor in tree_leaves(value):
            if isinstance(tensor, Tensor) and tensor.numel():
                storage = tensor.untyped_storage()
                block = self.blocks.get(storage.data_ptr())
                if block is None or block.alive.expired():
                    block = self.blocks[storage.data_ptr()] = Block(StorageWeakRef(storage), stream)
                self._note(block, tensor, writes, stream, what)

    def _note(self, block: Block, tensor: Tensor, writes: bool, stream: Stream, what: str) -> None:
        last = sum((n - 1) * s for n, s in zip(tensor.shape, tensor.stride(), strict=True))
        start = tensor.storage_offset() * tensor.itemsize
        use = Use(start, start + (last + 1) * tensor.itemsize, id(stream), stream.seen[id(stream)], writes, what)
        for other in block.uses:
            apart = other.end <= use.start or use.end <= other.start
            if not apart and (writes or other.writes) and stream.seen.get(other.stream, 0) < other.time:
                raise AssertionError(f"{what} and {other.what} use the same memory on two streams, in no order")
        inside = [o for o in block.uses if use.start <= o.start and o.end <= use.end]
        gone = inside if writes else [o for o in inside if o.stream == use.stream and not o.writes]
        block.uses = [o for o in block.uses if o not in gone] + [use]

    def _reused(self, stream: Stream) -> None:
        """The stream may allocate now, and gets memory of its own that has become free."""
        for start in [start for start, block in self.blocks.items() if block.alive.expired()]:
            self.free.append(self.blocks.pop(start))
        for use in [use for block in self.free if block.stream is stream for use in block.uses]:
            if stream.seen.get(use.stream, 0) < use.time:
                raise AssertionError(f"memory is free while {use.what} still uses it on another stream")
        self.free = [block for block in self.free if block.stream is not stream]
