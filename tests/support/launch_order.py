"""Checks NCCL's rule that all ranks launch their operations in one order, also on different communicators.

A GPU may run a rank's launches one after the other. So the rule holds if all ranks reach their end even then.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple


class Operation(NamedTuple):
    """A collective, or a message from the first of two ranks to the second. It is equal on all its ranks."""

    name: str
    group: str
    ranks: tuple[int, ...]


def deadlock(launches_by_rank: list[list[list[Operation]]]) -> dict[int, list[Operation]]:
    """Return the operations in which ranks could wait for ever, by rank.

    A launch is one collective, or a batch of messages, which progress independently of each other.
    """
    queues = [deque(map(list, launches)) for launches in launches_by_rank]

    def can_run(operation: Operation) -> bool:
        return all(queues[rank] and operation in queues[rank][0] for rank in operation.ranks)

    while True:
        waiting = {rank: queue[0] for rank, queue in enumerate(queues) if queue}
        ready = next((operation for launch in waiting.values() for operation in launch if can_run(operation)), None)
        if ready is None:
            return waiting
        for rank in ready.ranks:
            queues[rank][0].remove(ready)
            if not queues[rank][0]:
                queues[rank].popleft()
