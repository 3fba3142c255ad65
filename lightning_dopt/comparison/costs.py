"""The bytes and the time of a run, counted alike on simulated and real ranks.

A global mean costs one upload and one download at a server, whichever way the engine sends it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.world import World
from lightning_dopt.comparison.rounds import averages_at_end
from lightning_dopt.comparison.task import Job
from lightning_dopt.engine import Engine

COSTS = ("step", "sent", "upload", "seconds")
"""The entries of a point that are no metrics of the module."""
OF_ONE_RANK = re.compile(r"rank\d+/")
"""Stands before the metrics of a rank's own model."""


class Costs:
    """Reads the costs of one rank.

    Args:
        job: Has the link and the time of a step.
        ledger: The rank's counters.
        engine: Runs the rank's plan, if it has one.
        share: The share of all clients that have a replica.
    """

    def __init__(self, job: Job, ledger: Ledger, engine: Engine | None, share: float = 1.0) -> None:
        self.job = job
        self.ledger = ledger
        self.engine = engine
        self._share = share
        self._is_sending = False
        self._corrections = {"sent": 0, "upload": 0}
        """What each count adds to the bytes in the ledger."""
        if engine is not None:
            self._watch(engine.world)

    def _watch(self, world: World) -> None:
        sends = ("all_reduce", "all_gather", "gather_messages", "exchange")
        patch(world, **{name: partial(self._send, world, getattr(world, name)) for name in sends})
        patch(world, _all_reduce_seconds=self._at_server, _all_gather_seconds=self._at_server)
        for part in world.parts.values():
            self._watch(part)

    def _at_server(self, nbytes: int) -> float:
        link = self.job.task.link
        return 2 * (link.latency + link.transfer(nbytes))

    def _send(self, world: World, send: Callable[..., Any], message: Any, *args: Any, **options: Any) -> Any:
        if self._is_sending:  # one of these methods has called another
            return send(message, *args, **options)
        tensors: list[Tensor] = list(message.values()) if isinstance(message, Mapping) else [message]
        upload = sum({(tensor.data_ptr(), tensor.nbytes): tensor.nbytes for tensor in tensors}.values())
        seconds = self._seconds(world, tensors, *args[:2]) if isinstance(message, Mapping) else self._at_server(upload)
        timed = {} if seconds is None else {"_exchange_seconds": lambda *_: seconds}
        before = self.ledger.bytes
        with patched(self, _is_sending=True), patched(world, **timed):
            pending = send(message, *args, **options)
        if sent := self.ledger.bytes - before:
            self._corrections["upload"] += upload - sent
            if seconds is not None:
                self._corrections["sent"] += 2 * upload - sent
        return pending

    def _seconds(self, world: World, sent: Sequence[Tensor], receive: Mapping[int, int], label: str) -> float | None:
        """Return the time of an exchange that is part of a global mean; ``None`` for one between neighbors."""
        assert self.engine is not None
        topology = next((runner.sync.topology for runner in self.engine.all_runners if runner.label == label), None)
        if topology is None:
            return None
        if topology.is_mean(self.engine.world.size):
            return self._at_server(_whole_message(sent, list(receive.values()), world.size)) / 2
        if topology.one_result:
            return self._at_server(max([*(tensor.nbytes for tensor in sent), *receive.values()], default=0))
        return None

    def after(self, step: int) -> dict[str, float]:
        """Return the costs so far."""
        task = self.job.task
        sent = self.ledger.bytes
        clock = None if self.engine is None else self.engine.world.clock
        if clock is not None:
            seconds = clock.now
        else:
            seconds = step * task.step_seconds + task.link.transfer(sent) + self.ledger.latencies * task.link.latency
        counts = {name: (sent + correction) * self._share for name, correction in self._corrections.items()}
        if self.engine is not None and step == self.job.steps and averages_at_end(self.job.strategy):
            # The last validation measures the result of that round.
            model = sum(weight.nbytes for weight in self.engine.parameters.values())
            counts["upload"] += model
            counts["sent"] += 2 * model
            seconds += self._at_server(model)
        return {"step": step, **counts, "seconds": seconds}


def _whole_message(sent: Sequence[Tensor], received: list[int], size: int) -> int:
    """Return the bytes of all chunks in one of two phases. A rank's own chunk comes from, or goes to, all others."""
    if len(sent) == size - 1 and len({tensor.data_ptr() for tensor in sent}) == 1:
        return sent[0].nbytes + sum(received)
    if len(received) == size - 1 and len(set(received)) == 1:
        received = received[:1]
    return sum(tensor.nbytes for tensor in sent) + sum(received)


def of_all_ranks(job: Job, points: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Join the ranks' points of one step: the time of the slowest rank, the mean of all else, and the scores of own models."""
    joined = {}
    for name in dict.fromkeys(name for point in points for name in point):
        values = [point[name] for point in points if name in point]
        joined[name] = max(values) if name == "seconds" else math.fsum(values) / len(values)
    if getattr(job.strategy, "evaluate", None) == "local":
        for rank, point in enumerate(points):
            joined |= {f"rank{rank}/{name}": value for name, value in point.items() if name not in COSTS}
    return joined
