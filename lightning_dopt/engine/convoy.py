"""Lets the small messages of neighboring buckets travel together, until they outlast a round trip.

NCCL begins an operation only when the one before it has ended, so each launch pays the latency of the link. Gloo sends side by
side, and needs no convoy. No result depends on which messages travel together, so a resumed run measures its link again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.host import upload
from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.device_clock import DeviceClock

_LABEL = "fit_link"
_SMALLEST_PROBE, _LARGEST_PROBE = 2**14, 2**26
"""In bytes."""
_TRIES = 3
"""The fastest counts, since the first try waits for later ranks."""
_PAUSE = 0.02
"""Seconds by which a busy host may delay a probe."""
_TICK = 1e-6
"""Seconds that the clock of a device can tell from none."""
_RESOLUTION = 1 / 16
"""The smallest share of a round trip that a probe can tell from noise."""


class Convoy:
    """Holds back the small exchanges of one sync. All ranks hold the same ones, since they count the bytes of whole buckets."""

    def __init__(self, device: torch.device) -> None:
        self.least_bytes = 0.0
        """The bytes that occupy the link for a round trip; 0 until they are measured."""
        self._device = device
        self._exchange: Callable[..., Pending]
        self._held: list[HeldExchange] = []
        self._held_bytes = 0

    def measure(self, channels: Sequence[Channel], world: World) -> Comm[None]:
        """Time sums of growing size, until one clearly takes twice as long as an empty one. Collective."""
        if self._device.type == "cpu" or not (world.sends_in_turn and any(map(_can_be_held, channels))):
            return
        largest = min(sum(map(_hop_bytes, channels)), _LARGEST_PROBE)
        nbytes = 0
        empty = seconds = yield from self._seconds_of_sum(1, world)
        while seconds < 2 * empty + _PAUSE and nbytes < largest:
            nbytes = min(max(4 * nbytes, _SMALLEST_PROBE), largest)
            seconds = yield from self._seconds_of_sum(nbytes, world)
        # Each hop of a sum carries the share of one sender.
        carried = nbytes / channels[0].transfers.world.size
        self.least_bytes = carried / max(seconds / empty - 1, _RESOLUTION)

    def _seconds_of_sum(self, nbytes: int, world: World) -> Comm[float]:
        """Return the same time on all ranks."""
        zeros = torch.zeros(nbytes, dtype=torch.uint8, device=self._device)
        clock = DeviceClock(self._device)
        for _ in range(_TRIES):
            yield world.all_reduce(zeros, _LABEL, overhead=True)
            clock.lap()
        clock.wait()
        slowest = yield world.all_reduce_max(upload([min(clock.take())], torch.float32, self._device), _LABEL)
        return max(float(slowest), _TICK)

    def admit(self, channel: Channel) -> None:
        """Before a bucket is sent, take its exchanges if they are small. Otherwise the held ones leave ahead of it."""
        transfers = channel.transfers
        transfers.hold = None
        if self.least_bytes and _can_be_held(channel) and _hop_bytes(channel) < self.least_bytes:
            transfers.hold = partial(self._hold, channel.lane.numel, _hop_bytes(channel))
            self._exchange = partial(transfers.world.exchange, label=channel.label)
        else:
            self.depart()

    def _hold(self, numel: int, nbytes: int, send: Mapping[int, Tensor], receive: Mapping[int, int]) -> Pending:
        self._held.append(HeldExchange(self, numel, send, receive))
        self._held_bytes += nbytes
        return self._held[-1]

    def depart_if_full(self) -> None:
        """Launch the held exchanges if they outlast a round trip."""
        if self._held_bytes >= self.least_bytes:
            self.depart()

    def depart(self) -> None:
        """Launch the held exchanges, with one message for each rank."""
        held, self._held = self._held, []
        self._held_bytes = 0
        if not held:
            return
        receivers = {j for each in held for j in each.send}
        send = {j: torch.cat([each.send[j] for each in held if j in each.send]) for j in receivers}
        lengths: Counter[int] = Counter()
        for each in held:
            each.starts = lengths.copy()
            lengths.update(each.receive)
        boxes = {j: torch.empty(length, dtype=torch.uint8, device=self._device) for j, length in lengths.items()}
        pending = self._exchange(send, lengths, boxes=boxes)
        wait = cache(pending.wait)
        numel = sum(each.numel for each in held)
        for each in held:
            each.joined = wait
            each.numel = numel
            for own in each.owns:
                pending.unite(own)


class HeldExchange(Pending):
    """One bucket's part of a launch.

    Attributes:
        numel: The gradients that it stands for. After the departure, those of the whole launch.
        joined: Waits for the messages of the whole launch; ``None`` before the departure.
        starts: Where its bytes begin in the message of each rank.
    """

    def __init__(self, convoy: Convoy, numel: int, send: Mapping[int, Tensor], receive: Mapping[int, int]) -> None:
        self._convoy = convoy
        self.numel = numel
        self.send = send
        self.receive = receive
        self.owns: list[Tensor] = []
        self.joined: Callable[[], dict[int, Tensor]] | None = None
        self.starts: Mapping[int, int] = {}

    @override
    def unite(self, own: Tensor) -> None:
        self.owns.append(own)

    @override
    def wait(self) -> dict[int, Tensor]:
        if self.joined is None:
            self._convoy.depart()
        assert self.joined is not None
        messages = self.joined()
        return {j: messages[j].narrow(0, self.starts[j], length) for j, length in self.receive.items()}


def _can_be_held(channel: Channel) -> bool:
    """Return whether a bucket's mean consists of exchanges of bytes. A gather between two ranks is one."""
    size = channel.transfers.world.size
    is_swap = channel.transport == "all_gather" and size == 2
    exchanges = is_swap or channel.transport == "two_phase" or channel.encoder.compressor.rounds_sums
    return exchanges and size > 1 and not channel.encoder.exact and channel.side is None


def _hop_bytes(channel: Channel) -> int:
    """Return about the bytes that leave a machine in each hop of a bucket, with the shares of all its devices."""
    encoder = channel.encoder
    shares = -(-channel.lane.numel // max(encoder.lane.numel, 1))
    return shares * encoder.nbytes // encoder.compressor.sums_per_message
