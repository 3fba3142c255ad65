"""The bytes and the time of a run, counted alike on simulated and real ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from lightning_dopt._utils.patch import patch
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.world import World
from lightning_dopt.comparison.task import Task

COSTS = ("step", "sent", "upload", "seconds")
"""The entries of a point that are no metrics of the module."""


class Costs:
    """Reads the costs of one rank.

    Args:
        task: Has the link and the time of a step.
        ledger: The rank's counters.
        world: Carries the messages of the rank's plan, if it has one.
    """

    def __init__(self, task: Task, ledger: Ledger, world: World | None) -> None:
        self.task = task
        self.ledger = ledger
        self.world = world
        self._repeated = 0
        """The bytes that were sent beyond one copy of each message."""
        if world is not None:
            self._watch(world)

    def _watch(self, world: World) -> None:
        sends = ("all_reduce", "all_gather", "gather_messages", "exchange")
        patch(world, **{name: partial(self._send, getattr(world, name)) for name in sends})
        for part in world.parts.values():
            self._watch(part)

    def _send(self, send: Callable[..., Any], message: Any, *args: Any, **options: Any) -> Any:
        # One of these methods may call another. The outer call then replaces the count of the inner one.
        repeated = self._repeated
        before = self.ledger.bytes
        pending = send(message, *args, **options)
        if sent := self.ledger.bytes - before:
            tensors = message.values() if isinstance(message, Mapping) else [message]
            different = {(tensor.data_ptr(), tensor.nbytes) for tensor in tensors}
            self._repeated = repeated + sent - sum(nbytes for _, nbytes in different)
        return pending

    def after(self, step: int) -> dict[str, float]:
        """Return the costs so far."""
        sent = self.ledger.bytes
        if self.world is not None and self.world.clock is not None:
            seconds = self.world.clock.now
        else:
            link = self.task.link
            seconds = step * self.task.step_seconds + link.transfer(sent) + self.ledger.latencies * link.latency
        return {"step": step, "sent": sent, "upload": sent - self._repeated, "seconds": seconds}


def of_all_ranks(points: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Join the ranks' points of one step: the time of the slowest rank, and the mean of all else."""
    joined = {}
    for name in dict.fromkeys(name for point in points for name in point):
        values = [point[name] for point in points if name in point]
        joined[name] = max(values) if name == "seconds" else sum(values) / len(values)
    return joined
