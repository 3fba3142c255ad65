"""Transports over the complete graph: all-reduce, all-gather, or a mean of chunks in two phases."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from itertools import pairwise
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.combine import Combine
from lightning_dopt.comm.ledger import all_gather_bytes, all_reduce_bytes
from lightning_dopt.comm.link import Link
from lightning_dopt.comm.world import Comm
from lightning_dopt.compress.base import Codec, Compressor, Shape, Share, numel
from lightning_dopt.compress.memory import Memory, as_compressor
from lightning_dopt.compress.packing import Packing

Transport = Literal["auto", "all_reduce", "all_gather", "two_phase"]
Way = Literal["all_reduce", "all_gather", "two_phase", "neighbors"]
Swap = Callable[[Mapping[int, Tensor], Mapping[int, int], Mapping[int, Packing | None]], Comm[dict[int, Tensor]]]


@dataclass(frozen=True)
class Chunk:
    """The part of a message that one rank averages for all ranks."""

    first: int
    last: int
    packing: Packing | None
    """Encoding of the chunk; ``None``: not encoded."""
    nbytes: int

    def encode(self, value: Tensor, seed: int, own_seed: int) -> Tensor:
        """Encode a vector of the chunk's length to bytes."""
        if self.packing is None:
            return value.clone().view(torch.uint8)
        return self.packing.encode(value, seed, own_seed)

    def decode_add(self, payload: Tensor, out: Tensor, weight: float, seed: int) -> None:
        """Decode bytes and add them, times ``weight``, to a vector of the chunk's length."""
        if self.packing is None:
            out.add_(payload.view(out.dtype), alpha=weight)
        else:
            self.packing.decode_add(payload, out, weight, seed)


class TwoPhase:
    """Compressed mean in two phases: each rank averages one chunk of all messages, then sends this mean to all ranks.

    Rank ``j`` decodes and combines chunk ``j`` of all messages, in ascending order of the ranks,
    ``y = mean_i C(v_i)[j]``. It compresses the mean again and sends it to all ranks. With equal chunks and messages of
    ``p`` bytes, a rank sends ``2 (n - 1) / n p`` bytes. All ranks decode the same bytes, so their results are bitwise
    equal. The second compression adds one more error, independent of the world size. With a memory that has a
    :meth:`Memory.relay`, the rank feeds this error back, ``d = C(y + e)``, ``e <- y + e - d``. Unbiased compressors
    without a memory use new random numbers in the second phase and stay unbiased. If the rule has a compressor for its results
    (:attr:`Combine.results`), the second phase uses it and adds no error.

    For a compressor of vectors, chunks have ``numel / n`` elements (rounded to multiples of eight). For a compressor of
    single tensors, chunks consist of whole tensors, in order and of similar size. Nothing is padded.

    Source: the compressed mean of Tang et al., "1-bit Adam", arXiv 2102.02888, section 5, for any compressor and memory.

    Args:
        codec: The compressor, or a memory around one.
        parts: The compressor of each tensor, see :meth:`Compressor.parts`.
        shapes: Shapes of the tensors of the message.
        like: A vector of the message's length, with the dtype and device of the state.
        size: World size.
        rank: This rank.
        checksum_bytes: Length of the checksum of each message.
        results: Compressor for the second phase, if not ``codec``.
    """

    def __init__(
        self,
        codec: Codec,
        parts: Sequence[Share],
        shapes: Sequence[Shape],
        like: Tensor,
        size: int,
        rank: int,
        checksum_bytes: int = 0,
        results: Compressor | None = None,
    ) -> None:
        compressor, memory = as_compressor(codec)
        self.size, self.rank, self.checksum_bytes = size, rank, checksum_bytes
        self.chunks = _chunks(compressor, memory, parts, shapes, like.dtype.itemsize, size)
        self.results = _repacked(self.chunks, results) if results is not None else self.chunks
        """The chunks in the second phase."""
        self.mine = self.chunks[rank]
        self.relay = memory.relay() if memory is not None else None
        self.state = self.relay.state(like[self.mine.first : self.mine.last]) if self.relay is not None else {}

    def encode(self, value: Tensor, seed: int) -> list[Tensor]:
        """Encode the message of this rank, one payload per chunk."""
        seeds = [key(seed, 2 * j) for j in range(self.size)]
        return [
            chunk.encode(value[chunk.first : chunk.last], s, key(s, self.rank))
            for chunk, s in zip(self.chunks, seeds, strict=True)
        ]

    def decode(self, payloads: Sequence[Tensor], seed: int, out: Tensor, phase: int = 0) -> Tensor:
        """Decode the chunks of a message into ``out``; ``phase`` is 0 for the first and 1 for the second."""
        out.zero_()
        chunks = self.results if phase else self.chunks
        for j, (chunk, payload) in enumerate(zip(chunks, payloads, strict=True)):
            if chunk.nbytes:
                chunk.decode_add(payload, out[chunk.first : chunk.last], 1.0, key(seed, 2 * j + phase))
        return out

    def communicate(
        self, payloads: Sequence[Tensor], seed: int, combine: Combine, swap: Swap, out: Tensor
    ) -> Comm[Tensor]:
        """Run both phases and return the result in ``out``."""
        others = [j for j in range(self.size) if j != self.rank]
        filled = [j for j in others if self.chunks[j].nbytes]
        sources = others if self.mine.nbytes else []
        got = {self.rank: payloads[self.rank]}
        if self.size > 1:
            mine = self.mine
            got |= yield from swap(
                {j: payloads[j] for j in filled},
                dict.fromkeys(sources, mine.nbytes),
                dict.fromkeys(sources, mine.packing),
            )
        means = {self.rank: self._mean(got, seed, combine, out[self.mine.first : self.mine.last])}
        if self.size > 1:
            means |= yield from swap(
                dict.fromkeys(sources, means[self.rank]),
                {j: self.results[j].nbytes for j in filled},
                {j: self.results[j].packing for j in filled},
            )
        empty = means[self.rank][:0]
        return self.decode([means.get(j, empty) for j in range(self.size)], seed, out, phase=1)

    def _mean(self, got: Mapping[int, Tensor], seed: int, combine: Combine, out: Tensor) -> Tensor:
        """Return this rank's chunk of the mean, encoded again; ``out`` is a temporary buffer of the chunk's length."""
        chunk = self.mine
        if not chunk.nbytes:
            return got[self.rank]
        before, after = key(seed, 2 * self.rank), key(seed, 2 * self.rank + 1)
        combine(
            [(1.0 / self.size, partial(_decode, chunk, got[j], before)) for j in range(self.size)],
            out.zero_(),
        )
        value = self.relay.load(out, self.state) if self.relay is not None else out
        chunk = self.results[self.rank]
        packed = chunk.encode(value, after, key(after, self.rank))
        if self.relay is not None:
            own = torch.zeros_like(value)
            chunk.decode_add(packed, own, 1.0, after)
            self.relay.sent(own, self.state)
        return packed

    @cached_property
    def loads(self) -> list[tuple[int, int]]:
        """The bytes that each rank sends in the first and in the second phase."""
        first, second = (
            [chunk.nbytes + self.checksum_bytes if chunk.nbytes else 0 for chunk in chunks]
            for chunks in (self.chunks, self.results)
        )
        total = sum(first)
        return [(total - own, (self.size - 1) * result) for own, result in zip(first, second, strict=True)]


def _repacked(chunks: Sequence[Chunk], codec: Compressor) -> list[Chunk]:
    """The same elements with another compressor."""
    packing_of = cache(lambda length: Packing([(codec, [0])], [(length,)]))
    packed = ((chunk, packing_of(chunk.last - chunk.first)) for chunk in chunks)
    return [Chunk(chunk.first, chunk.last, packing, packing.nbytes if chunk.nbytes else 0) for chunk, packing in packed]


def _decode(chunk: Chunk, payload: Tensor, seed: int, out: Tensor, weight: float) -> None:
    chunk.decode_add(payload, out, weight, seed)


def _chunks(
    compressor: Compressor,
    memory: Memory | None,
    parts: Sequence[Share],
    shapes: Sequence[Shape],
    itemsize: int,
    n: int,
) -> list[Chunk]:
    total = sum(numel(shape) for shape in shapes)
    if compressor.exact:
        return [Chunk(a, b, None, (b - a) * itemsize) for a, b in _even(total, n)]
    scale = memory.scale if memory is not None else None
    if len(parts) == 1 and not parts[0][0].layerwise:
        packing_of = cache(lambda length: Packing([(parts[0][0], [0])], [(length,)], scale))  # few lengths occur
        found = []
        for first, last in _even(total, n):
            packing = packing_of(last - first)
            found.append(Chunk(first, last, packing, packing.nbytes if last > first else 0))
        return found
    return _whole_tensors(parts, shapes, scale, n)


def _even(total: int, n: int) -> list[tuple[int, int]]:
    """Split ``total`` elements into ``n`` ranges with multiples of eight elements, for packed bits, except at the end."""
    eighths = -(-total // 8)
    cuts = [min(8 * (eighths * j // n), total) for j in range(n + 1)]
    return list(pairwise(cuts))


def _whole_tensors(
    parts: Sequence[Share], shapes: Sequence[Shape], scale: Callable[[Shape, Compressor], float] | None, n: int
) -> list[Chunk]:
    """Assign tensors to ranks in order, so that each rank gets about ``1 / n`` of the bytes."""
    codec_of = {i: codec for codec, members in parts for i in members}
    cost = [codec_of[i].payload_bytes(shape) for i, shape in enumerate(shapes)]
    owned: dict[int, list[int]] = {}
    before, total = 0, max(1, sum(cost))
    for i, nbytes in enumerate(cost):
        owned.setdefault(min(n - 1, (2 * before + nbytes) * n // (2 * total)), []).append(i)
        before += nbytes
    found, start = [], 0
    for j in range(n):
        if j not in owned:
            found.append(Chunk(start, start, None, 0))
            continue
        mine = owned[j]
        place = {i: k for k, i in enumerate(mine)}
        kept = [(codec, [place[i] for i in members if i in place]) for codec, members in parts]
        last = start + sum(numel(shapes[i]) for i in mine)
        packing = Packing([(c, m) for c, m in kept if m], [shapes[i] for i in mine], scale)
        found.append(Chunk(start, last, packing, packing.nbytes))
        start = last
    return found


# ---------------------------------------------------------------------- choice of the transport


def may_relay(codec: Codec) -> bool:
    """Return whether a codec supports the second phase: it has no memory, or one with a :meth:`Memory.relay`."""
    memory = as_compressor(codec)[1]
    return memory is None or memory.relay() is not None


def sums(codec: Codec, combine: Combine) -> bool:
    """Return whether an all-reduce can sum the messages."""
    return as_compressor(codec)[0].linear and combine.linear


def is_plain(combine: Combine) -> bool:
    """Return whether a rule uses the default communication, so that chunks can be combined separately."""
    return type(combine).communicate is Combine.communicate


def choose(
    transport: Transport,
    codec: Codec,
    combine: Combine,
    n: int,
    dense: int,
    bytes_sent: Mapping[str, int],
    link: Link | None = None,
) -> tuple[Way, str]:
    """Choose the transport for ``"auto"``, and return it with the reason.

    The choice depends on sizes and link speed only, so it is the same on all ranks and in all runs.

    Linear messages are summed (all-reduce). Others are gathered, which does not change the method, or use two phases if
    the second compression is exact, unbiased or has error feedback. If the link speed is known, the faster one is chosen:
    ``(n - 1) (latency + p / bandwidth)``, or ``2 latency`` plus the bytes of both phases. If not, compressors that send
    every element with error feedback use the transport with fewer bytes. For other compressors a second compression
    loses more: it drops most of a mean of sparse messages. These are gathered unless that takes more bytes than an
    uncompressed all-reduce.

    Args:
        transport: Option of the sync; returned unchanged unless it is ``"auto"``.
        codec: Codec of the sync.
        combine: Rule of the sync to combine messages.
        n: World size.
        dense: Bytes of the uncompressed message.
        bytes_sent: Bytes that the busiest rank sends per message, by transport.
        link: Link speed of each rank; ``None``, or a link without limit and latency, means not known.
    """
    if transport != "auto":
        return transport, "as configured"
    if sums(codec, combine):
        return "all_reduce", "linear messages are summed"
    compressor, memory = as_compressor(codec)
    lossless = combine.results is not None
    sound = may_relay(codec) if memory is not None else lossless or compressor.variance((4096,)) is not None
    gathered, phases = bytes_sent["all_gather"], bytes_sent["two_phase"]
    if n <= 2:
        return "all_gather", "two phases save nothing with two ranks"
    if compressor.budgeted or not (combine.linear or lossless) or not is_plain(combine):
        return "all_gather", "this budget or rule needs complete messages"
    if not sound:
        return "all_gather", "a second compression would bias the mean"
    if link is None or not (link.mbit or link.ms):
        if lossless or (memory is not None and compressor.every_element):
            why = f"a message takes {gathered:,} B gathered, {phases:,} B in two phases"
            return ("two_phase" if phases < gathered else "all_gather"), why
        most = all_reduce_bytes(dense, n)
        if gathered <= most:
            return "all_gather", f"a message takes no more than the {most:,} B of an uncompressed all-reduce"
        why = f"gathered a message takes more than the {most:,} B of an uncompressed all-reduce"
        return ("two_phase" if phases < gathered else "all_gather"), why
    one, two = (n - 1) * link.latency + link.transfer(gathered), 2 * link.latency + link.transfer(phases)
    why = f"over this link a message takes {_ms(one)} gathered, {_ms(two)} in two phases"
    return ("two_phase" if two < one else "all_gather"), why


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:,.3g} ms" if seconds < 1.0 else f"{seconds:,.3g} s"


def busiest(two_phase: TwoPhase, nbytes: int) -> dict[str, int]:
    """Return the most bytes that any rank sends for one message of ``nbytes``, by transport."""
    phases = max(map(sum, two_phase.loads))
    return {"all_gather": all_gather_bytes(nbytes, two_phase.size), "two_phase": phases}
