"""Measure the latency and the bandwidth of the links between ranks, and the speed of a device's memory."""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median

import torch

from lightning_dopt._utils.tensors import synchronize
from lightning_dopt.comm.link import Link
from lightning_dopt.comm.world import World

TARGET = 0.3
"""Seconds that the largest message should take; shorter ones measure buffers instead of the link."""
BUDGET = 4.0
"""Seconds for pairs of messages; there is at least one pair."""
GROWTH = 16.0
"""Largest ratio of two consecutive messages: small ones may pass through buffers and seem to take no time."""
LARGEST = 64 * 2**20
"""Bytes of the largest message; links that are so fast are not the bottleneck."""


def measure_link(world: World, device: torch.device) -> Link:
    """Measure the slowest link between consecutive ranks, which all send and receive at the same time. Collective.

    Takes about four seconds, and twelve over links with a latency of 100 ms. All ranks get the same result.

    Args:
        world: At least two ranks.
        device: Where the messages are, as in training.
    """
    right, left = (world.rank + 1) % world.size, (world.rank - 1) % world.size

    def exchange(nbytes: int) -> float:
        message = torch.zeros(nbytes, dtype=torch.uint8, device=device)
        synchronize(device)
        began = time.perf_counter()
        world.exchange({right: message}, {left: nbytes}, "probe").wait()
        synchronize(device)
        return time.perf_counter() - began

    def largest(seconds: float) -> float:
        own = torch.tensor([seconds], dtype=torch.float64, device=device)
        return float(world.all_reduce_max(own, "probe").wait().item())

    return link_of(exchange, largest)


def link_of(exchange: Callable[[int], float], largest: Callable[[float], float]) -> Link:
    """Find the speed of the slowest link from the times of some messages.

    The latency is the median of seven messages of one byte. The bandwidth follows from the difference between a message and one
    of half its length, over connections that have just carried as much: the median of up to three such pairs.

    Args:
        exchange: Sends and receives a message of so many bytes, and returns the seconds that this took here.
        largest: Returns the largest of the numbers of all ranks. Every number that decides on a message goes through it, so that
            all ranks send the same.
    """
    exchange(1)  # connects
    trip = largest(median(exchange(1) for _ in range(7)))
    size, target = 2**14, max(TARGET, 4 * trip)
    while (taken := largest(exchange(size))) < target and size < LARGEST:
        growth = target / max(taken - trip, target / GROWTH)
        size = min(LARGEST, int(size * max(2.0, growth)))
    exchange(1)  # ranks leave the last agreement at different times
    rates = []
    for _ in range(max(1, min(3, int(BUDGET / (1.5 * taken))))):
        half, full = exchange(size // 2), exchange(size)
        rates.append((size - size // 2) / (full - half) if full > half else size / max(full - trip, 1e-9))
    seconds_per_byte = largest(1 / median(rates))
    return Link(rounded(8e-6 / seconds_per_byte), rounded(500 * trip))


def copy_speed(device: torch.device) -> float:
    """Measure how many bytes the device copies per second: the best of three copies of 64 MiB, which no cache holds."""
    source = torch.ones(LARGEST // 4, device=device)
    target, times = torch.zeros_like(source), []
    for _ in range(3):
        synchronize(device)
        began = time.perf_counter()
        target.copy_(source)
        synchronize(device)
        times.append(time.perf_counter() - began)
    return rounded(LARGEST / min(times))


def rounded(value: float) -> float:
    """Round to three digits, so that the printed number is the one that was used."""
    return float(f"{value:.3g}")
