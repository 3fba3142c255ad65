"""Transports over the complete graph: all-reduce, all-gather, or a mean of chunks in two phases.

``p`` is the size of one message in bytes, ``d`` its number of elements, and ``n`` the world size:

| topology | codec | ``transport`` | bytes sent per rank |
|---|---|---|---|
| complete | linear | ``"all_reduce"`` (``LowRank``: two) | ``2 (n - 1) / n p`` |
| complete | any | ``"all_gather"`` | ``(n - 1) p`` |
| complete | any | ``"two_phase"``: chunks to their owners, compressed means to all | ``2 (n - 1) / n p`` |
| sparse | any | to neighbors | ``p`` times the number of receivers |

A gathered codec sends less than uncompressed training only while ``n < 8 d / p``: ``Int8`` below 8 ranks, ``BF16`` below 4. Two
phases send less with any number of ranks. In them, rank ``j`` averages the ``j``-th chunk of all messages, compresses the mean
again, and all ranks decode the same bytes, so replicas stay equal. With 2 ranks it gains nothing.

``transport="auto"``, the default, sums linear messages by an all-reduce, and usually gathers all others. It considers two
phases only if the codec is unbiased, or is inside ``ErrorFeedback``, ``EF21``, ``EControl`` or ``DGC``:

* If you have described the link, as with ``ReplicaStrategy(link=Link(mbit=100, ms=10))``, it takes the faster transport. The
  time of encoding is not counted.
* Otherwise it takes two phases if gathering would send more than both two phases and an uncompressed all-reduce.

``dopt describe METHOD --mbit 100 --ms 10``, ``forecast(...).transports`` and ``.reasons`` show the choice.

Two phases
----------

Effects of the second compression of ``transport="two_phase"``:

* In ``ErrorFeedback``, ``EF21``, ``EControl`` and ``DGC`` the owner of a chunk keeps the error and adds it to the next mean
  (``1 / n`` of a copy, in checkpoints). ``EF21`` is then EF21-BC.
* Unbiased codecs without a memory stay unbiased, with the variance of two compressions. Others, such as ``Sign()``, get a
  second bias. ``MajorityVote()`` stays exact: its results travel in 1.6 bits, which can also express a tie.
* Sparse codecs lose more than quantizers. With ``TopK(0.01)`` on ``n`` ranks, up to ``n`` % of the mean's elements are not
  zero, and the second compression keeps only 1 %.
* ``LowRank`` and other codecs per tensor get whole tensors, so one large tensor can make one rank send nearly everything.

Summed messages have the dtype of the tensors, at least float32: ``Identity()`` sends 8 bytes for a float64 element.
"""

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
Swap = Callable[
    [Mapping[int, Tensor], Mapping[int, int], Mapping[int, Packing | None], Tensor | None], Comm[dict[int, Tensor]]
]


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
        self.size = size
        self.rank = rank
        self.checksum_bytes = checksum_bytes
        self.chunks = _chunks(compressor, memory, parts, shapes, like.dtype.itemsize, size)
        self.results = self.chunks
        """The chunks in the second phase."""
        if results is not None:
            self.results = _repacked(self.chunks, results)
        self.mine = self.chunks[rank]
        self.relay: Memory | None = None
        """The error memory of the second compression."""
        self.state: dict[str, Tensor] = {}
        if memory is not None:
            self.relay = memory.relay()
        if self.relay is not None:
            self.state = self.relay.state(like[self.mine.first : self.mine.last])

    def encode(self, value: Tensor, seed: int) -> list[Tensor]:
        """Encode the message of this rank, one payload per chunk."""
        # Chunk j has the key 2 j in the first phase, and 2 j + 1 in the second.
        seeds = [key(seed, 2 * j) for j in range(self.size)]
        return [
            chunk.encode(value[chunk.first : chunk.last], s, key(s, self.rank))
            for chunk, s in zip(self.chunks, seeds, strict=True)
        ]

    def decode(self, payloads: Sequence[Tensor], seed: int, out: Tensor, phase: int = 0) -> Tensor:
        """Decode the chunks of a message into ``out``; ``phase`` is 0 for the first and 1 for the second."""
        self.decode_add(payloads, seed, out.zero_(), 1.0, phase)
        return out

    def decode_add(self, payloads: Sequence[Tensor], seed: int, out: Tensor, weight: float, phase: int = 0) -> None:
        """Add ``weight`` times the decoded chunks of a message to ``out``."""
        chunks = self.results if phase else self.chunks
        for j, (chunk, payload) in enumerate(zip(chunks, payloads, strict=True)):
            if chunk.nbytes:
                chunk.decode_add(payload, out[chunk.first : chunk.last], weight, key(seed, 2 * j + phase))

    @cached_property
    def is_unscaled(self) -> bool:
        """Whether the memory scales no piece of the first phase."""
        packings = [chunk.packing for chunk in self.chunks if chunk.packing is not None]
        return all(piece.scale == 1.0 for packing in packings for piece in packing.pieces)

    def communicate(
        self,
        payloads: Sequence[Tensor],
        seed: int,
        combine: Combine,
        swap: Swap,
        out: Tensor,
        own: Tensor | None = None,
    ) -> Comm[Tensor]:
        """Run both phases and return the result in ``out``.

        ``own`` is this rank's decoded message. It takes on the error of the rank's second compression, so that the result is
        exactly the mean of all ranks' ``own``.
        """
        others = [j for j in range(self.size) if j != self.rank]
        owners = [j for j in others if self.chunks[j].nbytes]
        sources = others if self.mine.nbytes else []

        # First phase: each chunk goes to the rank that owns it. Empty chunks are not sent.
        received = {self.rank: payloads[self.rank]}
        if self.size > 1:
            mine = self.mine
            received |= yield from swap(
                {j: payloads[j] for j in owners},
                dict.fromkeys(sources, mine.nbytes),
                dict.fromkeys(sources, mine.packing),
                None,
            )

        # Second phase: each owner sends the mean of its chunk to all ranks.
        span = slice(self.mine.first, self.mine.last)
        means = {self.rank: self._mean(received, seed, combine, out[span], None if own is None else own[span])}
        if self.size > 1:
            means |= yield from swap(
                dict.fromkeys(sources, means[self.rank]),
                {j: self.results[j].nbytes for j in owners},
                {j: self.results[j].packing for j in owners},
                means[self.rank],
            )
        empty = means[self.rank][:0]
        return self.decode([means.get(j, empty) for j in range(self.size)], seed, out, phase=1)

    def _mean(
        self, received: Mapping[int, Tensor], seed: int, combine: Combine, out: Tensor, bearer: Tensor | None
    ) -> Tensor:
        """Return this rank's chunk of the mean, encoded again; ``out`` is a temporary buffer of the chunk's length."""
        if not self.mine.nbytes:
            return received[self.rank]
        first_seed = key(seed, 2 * self.rank)
        decoders = [(1.0 / self.size, partial(_decode, self.mine, received[j], first_seed)) for j in range(self.size)]
        combine(decoders, out.zero_())
        if bearer is not None:
            bearer.sub_(out, alpha=self.size)

        value = out
        if self.relay is not None:
            value = self.relay.load(out, self.state)
        chunk = self.results[self.rank]
        second_seed = key(seed, 2 * self.rank + 1)
        payload = chunk.encode(value, second_seed, key(second_seed, self.rank))
        if self.relay is not None:
            own = torch.zeros_like(value)
            chunk.decode_add(payload, own, 1.0, second_seed)
            self.relay.sent(own, self.state)
        if bearer is not None:
            chunk.decode_add(payload, bearer, self.size, second_seed)
        return payload

    @cached_property
    def loads(self) -> list[tuple[int, int]]:
        """The bytes that each rank sends in the first and in the second phase."""
        first = [self._bytes_sent(chunk) for chunk in self.chunks]
        second = [self._bytes_sent(chunk) for chunk in self.results]
        total = sum(first)
        return [(total - own, (self.size - 1) * result) for own, result in zip(first, second, strict=True)]

    def _bytes_sent(self, chunk: Chunk) -> int:
        if not chunk.nbytes:
            return 0
        return chunk.nbytes + self.checksum_bytes


def _repacked(chunks: Sequence[Chunk], codec: Compressor) -> list[Chunk]:
    """The same elements with another compressor."""
    packing_of = cache(lambda length: Packing([(codec, [0])], [(length,)]))
    repacked = []
    for chunk in chunks:
        packing = packing_of(chunk.last - chunk.first)
        nbytes = packing.nbytes if chunk.nbytes else 0
        repacked.append(Chunk(chunk.first, chunk.last, packing, nbytes))
    return repacked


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
    """Split a message into one chunk for each of ``n`` ranks."""
    total = sum(numel(shape) for shape in shapes)
    if compressor.exact:
        return [Chunk(a, b, None, (b - a) * itemsize) for a, b in _even(total, n)]
    scale = memory.scale if memory is not None else None
    codecs = [codec for codec, _ in parts]
    if len(codecs) != 1 or codecs[0].layerwise:
        return _whole_tensors(parts, shapes, scale, n)
    # Only a few lengths occur, however many ranks there are.
    packing_of = cache(lambda length: Packing([(codecs[0], [0])], [(length,)], scale))
    chunks = []
    for first, last in _even(total, n):
        packing = packing_of(last - first)
        nbytes = packing.nbytes if last > first else 0
        chunks.append(Chunk(first, last, packing, nbytes))
    return chunks


def _even(total: int, n: int) -> list[tuple[int, int]]:
    """Split ``total`` elements into ``n`` ranges with multiples of eight elements, for packed bits, except at the end."""
    groups_of_eight = -(-total // 8)
    cuts = [min(8 * (groups_of_eight * j // n), total) for j in range(n + 1)]
    return list(pairwise(cuts))


def _whole_tensors(
    parts: Sequence[Share], shapes: Sequence[Shape], scale: Callable[[Shape, Compressor], float] | None, n: int
) -> list[Chunk]:
    """Assign tensors to ranks in order, so that each rank gets about ``1 / n`` of the bytes."""
    codec_of = {i: codec for codec, members in parts for i in members}
    cost = [codec_of[i].payload_bytes(shape) for i, shape in enumerate(shapes)]
    owned: dict[int, list[int]] = {}
    before = 0
    total = max(1, sum(cost))
    for i, nbytes in enumerate(cost):
        # A tensor goes to the rank with the share of the bytes in which its middle lies.
        owner = min(n - 1, (2 * before + nbytes) * n // (2 * total))
        owned.setdefault(owner, []).append(i)
        before += nbytes
    found = []
    start = 0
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
    _, memory = as_compressor(codec)
    return memory is None or memory.relay() is not None


def sums(codec: Codec, combine: Combine) -> bool:
    """Return whether an all-reduce can sum the messages."""
    compressor, _ = as_compressor(codec)
    return compressor.linear and combine.linear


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
    if n <= 2:
        return "all_gather", "two phases save nothing with two ranks"
    if compressor.budgeted or not (combine.linear or lossless) or not is_plain(combine):
        return "all_gather", "this budget or rule needs complete messages"
    if not _may_compress_twice(codec, lossless):
        return "all_gather", "a second compression would bias the mean"

    gathered = bytes_sent["all_gather"]
    in_phases = bytes_sent["two_phase"]
    if link is not None and (link.mbit or link.ms):
        gather_seconds = (n - 1) * link.latency + link.transfer(gathered)
        phases_seconds = 2 * link.latency + link.transfer(in_phases)
        why = f"over this link a message takes {_ms(gather_seconds)} gathered, {_ms(phases_seconds)} in two phases"
        return _cheaper(gather_seconds, phases_seconds), why
    if lossless or (memory is not None and compressor.every_element):
        why = f"a message takes {gathered:,} B gathered, {in_phases:,} B in two phases"
        return _cheaper(gathered, in_phases), why
    uncompressed = all_reduce_bytes(dense, n)
    if gathered <= uncompressed:
        return "all_gather", f"a message takes no more than the {uncompressed:,} B of an uncompressed all-reduce"
    why = f"gathered a message takes more than the {uncompressed:,} B of an uncompressed all-reduce"
    return _cheaper(gathered, in_phases), why


def _may_compress_twice(codec: Codec, lossless: bool) -> bool:
    """Return whether a second compression has error feedback, is exact, or is unbiased."""
    compressor, memory = as_compressor(codec)
    if memory is not None:
        return may_relay(codec)
    # Only unbiased compressors state a variance.
    return lossless or compressor.variance((4096,)) is not None


def _cheaper(all_gather_cost: float, two_phase_cost: float) -> Way:
    if two_phase_cost < all_gather_cost:
        return "two_phase"
    return "all_gather"


def _ms(seconds: float) -> str:
    if seconds < 1.0:
        return f"{1e3 * seconds:,.3g} ms"
    return f"{seconds:,.3g} s"


def busiest(two_phase: TwoPhase, nbytes: int) -> dict[str, int]:
    """Return the most bytes that any rank sends for one message of ``nbytes``, by transport."""
    phases = max(map(sum, two_phase.loads))
    return {"all_gather": all_gather_bytes(nbytes, two_phase.size), "two_phase": phases}
