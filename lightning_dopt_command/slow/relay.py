"""A switch in user space that delays, drops and translates packets between the tun devices of the nodes."""

from __future__ import annotations

import os
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from lightning_dopt_command.slow.faults import Faults
from lightning_dopt_command.slow.kernel import SetupError
from lightning_dopt_command.slow.nat import Nat

_SET_INTERFACE, _SET_OFFLOAD = 0x400454CA, 0x400454D0
_TUN_WITH_VIRTIO_HEADER = 0x0001 | 0x1000 | 0x4000
_CHECKSUMS_AND_SEGMENTS = 0x01 | 0x02
_VIRTIO, _IP_AND_TCP, _ETHERNET = 10, 40, 14
"""Lengths of headers."""
_LONGEST_PAUSE = 0.001
"""Seconds in which packets collect. Waking for each one would take a tenth of a core from the nodes."""


def open_device(name: str, trains: bool) -> int:
    """Create a tun device in this network namespace. With ``trains``, many packets cross it in one read or write."""
    import fcntl  # here, so that every system can print the help

    try:
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, _SET_INTERFACE, struct.pack("16sH22x", name.encode(), _TUN_WITH_VIRTIO_HEADER))
        fcntl.ioctl(device, _SET_OFFLOAD, _CHECKSUMS_AND_SEGMENTS if trains else 0)
    except OSError as error:
        raise SetupError(
            f"--ms needs /dev/net/tun ({error.strerror}), as do --loss, --nat and outages: "
            "allow access to it, or leave them out"
        ) from error
    return device


def start(devices: Mapping[str, int], rate: float, delay: float, queue: float, faults: Faults, nat: Nat | None) -> int:
    """Start the relay, and return its process id.

    Args:
        devices: The open tun devices, by the address of their node.
        rate: Bytes per second that a node may receive; 0 for no limit. The kernel limits what it sends.
        delay: Seconds for which each packet is held.
        queue: Seconds that a packet may wait for its receiver's link before it is dropped.
        faults: Losses, and the outages of the last device.
        nat: Translates or drops each packet, if given.
    """
    process = os.fork()
    if process == 0:
        try:
            links = {socket.inet_aton(to): _Downlink(device, rate, queue) for to, device in devices.items()}
            _carry(links, delay, faults, nat)
        finally:
            os._exit(1)
    return process


@dataclass
class _Downlink:
    """The packets on their way to one node."""

    device: int
    rate: float
    queue: float
    busy_until: float = 0.0
    packets: deque[tuple[float, bytes]] = field(default_factory=deque)

    def add(self, packet: bytes, arrival: float) -> None:
        begin = max(arrival, self.busy_until)
        if begin - arrival <= self.queue:
            self.busy_until = begin
            if self.rate:
                self.busy_until += _wire_bytes(packet) / self.rate
            self.packets.append((self.busy_until, packet))

    def deliver(self, now: float) -> None:
        while self.packets and self.packets[0][0] <= now:
            with suppress(OSError):  # the device is down or full: the packet is lost, as on any link
                os.write(self.device, self.packets.popleft()[1])


def _wire_bytes(packet: bytes) -> int:
    """The length of a train of packets on an Ethernet, where each has headers of its own."""
    payload = len(packet) - _VIRTIO - _IP_AND_TCP
    segment: int = struct.unpack_from("=H", packet, 4)[0] or 65_536
    return payload + (_IP_AND_TCP + _ETHERNET) * max(1, -(-payload // segment))


def _translate(packet: bytes, nat: Nat | None) -> bytes | None:
    """Return a packet as its receiver gets it, or ``None`` if it has no way there."""
    if packet[_VIRTIO] >> 4 != 4:  # only IPv4 is carried
        return None
    if nat is None:
        return packet
    translated = nat.translate(packet[_VIRTIO:])
    if translated is None:
        return None
    return packet[:_VIRTIO] + translated


def _carry(links: Mapping[bytes, _Downlink], delay: float, faults: Faults, nat: Nat | None) -> None:
    begun = time.monotonic()
    devices = [link.device for link in links.values()]
    while True:
        due = min((link.packets[0][0] for link in links.values() if link.packets), default=None)
        wait = None if due is None else max(0.0, due - time.monotonic())
        for device in select.select(devices, [], [], wait)[0]:
            with suppress(BlockingIOError):
                for _ in range(64):  # then it is the turn of other nodes
                    packet = _translate(os.read(device, 70_000), nat)
                    if packet is None or faults.loses():
                        continue
                    link = links.get(packet[_VIRTIO + 16 : _VIRTIO + 20])
                    if link is None:
                        continue
                    if devices[-1] in (device, link.device) and faults.is_cut(time.monotonic() - begun):
                        continue
                    link.add(packet, time.monotonic() + delay)
        now = time.monotonic()
        for link in links.values():
            link.deliver(now)
        time.sleep(min(delay / 25, _LONGEST_PAUSE))
