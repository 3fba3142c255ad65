"""One line if the machines of a run compute at unequal speeds, because all then wait for the slowest."""

from __future__ import annotations

import itertools
import json
import os
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from statistics import median
from typing import Any

import torch.distributed as dist

from lightning_dopt.comm.contributors import default_store
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.reminder import say
from lightning_dopt.processes import rendezvous

_WARM_UP = 2
"""Steps that are left out at the start."""
_STEPS = 9
"""Steps that are timed after those."""
_RATIO = 1.5
_SECONDS = 0.05
"""How much longer the slowest step must be than the fastest, as a factor and in seconds."""
_PATIENCE = 600
"""Seconds to wait for the times of the other ranks."""
_fits = itertools.count()


class Speeds:
    """Times the first steps of this rank, and compares them with those of the others in the background.

    The times pass through the store of the process group, so they change no message of the plan.

    Args:
        ledger: Knows how long this rank has waited for others.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self._key = f"dopt/speed/{next(_fits)}"
        self._marks: list[float] = []

    def stepped(self) -> None:
        """Note the end of an optimizer step."""
        if len(self._marks) >= _WARM_UP + _STEPS:
            return
        self._marks.append(time.perf_counter() - self.ledger.stall_s)
        if len(self._marks) == _WARM_UP + _STEPS:
            seconds = median(b - a for a, b in itertools.pairwise(self._marks[_WARM_UP - 1 :]))
            place = (default_store(), dist.get_rank(), dist.get_world_size())
            threading.Thread(target=self._compare, args=(seconds, *place), name="dopt-speeds", daemon=True).start()

    def _compare(self, seconds: float, store: Any, rank: int, size: int) -> None:
        machine = os.environ.get("GROUP_RANK") or os.environ.get("NODE_RANK") or socket.gethostname()
        keys = [f"{self._key}/{other}" for other in range(size)]
        with suppress(RuntimeError):  # the store ends with the run
            store.set(keys[rank], json.dumps([machine, seconds]))
            if os.environ.get("LOCAL_RANK", "0") != "0":
                return
            for _ in range(_PATIENCE):
                if store.check(keys):  # get() would block every other user of the store
                    line = describe([json.loads(store.get(key)) for key in keys])
                    if line:
                        say(line)
                    return
                time.sleep(1.0)


def describe(ranks: Sequence[tuple[str, float]]) -> str:
    """Say what the slowest machine costs; empty if the machines are about equally fast.

    Args:
        ranks: The machine of each rank, and its seconds of computing per step.
    """
    machines = [machine for machine, _ in ranks]
    seconds = [own for _, own in ranks]
    # A machine is as fast as its slowest rank.
    slowest_of: dict[str, int] = {}
    for rank, machine in enumerate(machines):
        if machine not in slowest_of or seconds[rank] > seconds[slowest_of[machine]]:
            slowest_of[machine] = rank
    ordered = sorted(slowest_of.values(), key=lambda rank: seconds[rank])
    fast, slow = ordered[0], ordered[-1]
    least, most = seconds[fast], seconds[slow]
    if most < _RATIO * least or most - least < _SECONDS:
        return ""
    ranks_of_fast_machine = machines.count(machines[fast])
    gain = len(ranks) / most * least / ranks_of_fast_machine
    return (
        f"{rendezvous.named([slow], fast, len(ranks))} computes a step in {most:.2f} s, and rank {fast} in {least:.2f} s. "
        f"All wait for the slowest, so this run trains on {gain:.2f} times the batches per second of the machine of rank "
        f"{fast} alone. To let each machine keep its own speed, use {rendezvous.own_pace()}"
    )
