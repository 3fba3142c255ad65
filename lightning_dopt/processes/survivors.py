"""Lightning's collectives over the ranks that have not failed: barriers, broadcasts, metrics, decisions."""

from __future__ import annotations

import os
from typing import Any

from torch import Tensor

from lightning_dopt.comm import ProcessGroupWorld, SyncError, plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_warn

LABEL = "lightning"
OPERATIONS = {"sum": "sum", "mean": "mean", "avg": "mean", "max": "amax", "min": "amin"}


class Survivors:
    """Collectives over the ranks that have not failed, all through rank 0.

    Args:
        world: Knows which ranks have not failed.
    """

    def __init__(self, world: ProcessGroupWorld) -> None:
        self.world = world

    def barrier(self) -> None:
        """Wait for all surviving ranks."""
        self.collect(None)

    def broadcast(self, obj: Any, src: int) -> Any:
        """Send an object of rank ``src`` to all surviving ranks.

        Raises:
            SyncError: that rank is lost.
        """
        sent = obj if self.world.rank == src else None
        received = self.collect(sent)
        if src not in received:
            raise SyncError(f"rank {self.world.rank}, step {self.world.step}: broadcast from rank {src}, which is lost")
        return received[src]

    def any_or_all(self, decision: bool, every: bool) -> bool:
        """Whether ``decision`` is true on all surviving ranks, or with ``every=False`` on any."""
        votes = self.collect(bool(decision)).values()
        if every:
            return all(votes)
        return any(votes)

    def reduce(self, tensor: Tensor, operation: Any) -> Tensor:
        """Take the mean, sum, maximum or minimum over the surviving ranks, in place.

        Raises:
            ValueError: another operation.
        """
        name = "mean"
        if operation is not None:
            # The operation is a name, or a member of an enumeration such as ReduceOp.SUM.
            _, _, name = str(operation).lower().rpartition(".")
        if name not in OPERATIONS:
            raise RefusalError(
                f"reduce(reduce_op={operation!r}): with on_lost_peer='continue' use mean, sum, max or min"
            )
        rows = self.all_gather(tensor)
        if name == "mean" and not rows.is_floating_point():
            rows = rows.double()
        return tensor.copy_(getattr(rows, OPERATIONS[name])(0))

    def all_gather(self, tensor: Tensor) -> Tensor:
        """Stack the tensors of all surviving ranks in the order of their ranks, without gradients."""
        return self.world.all_gather(tensor.detach(), LABEL, overhead=True).wait()

    def collect(self, obj: Any) -> dict[int, Any]:
        """The objects of all surviving ranks, by rank."""
        mine = plain.pack(obj)
        received: dict[int, Tensor] = {}

        def receive(rank: int, sent: Tensor) -> None:
            received[rank] = sent.clone()

        def answer() -> Tensor:
            return plain.pack(received)

        pending = self.world.rank_zero_collective(mine, receive, answer, plain.unpack, LABEL)
        return {rank: plain.unpack(sent) for rank, sent in pending.wait().items()}


def warn_of_launcher(creates_processes: bool) -> None:
    """Warn if the launcher ends all processes as soon as one fails.

    Args:
        creates_processes: Whether Lightning itself starts more than one on this node.
    """
    if creates_processes:
        launcher = "Lightning"
    elif "TORCHELASTIC_RUN_ID" in os.environ:
        launcher = "torchrun"
    else:
        return
    rank_zero_warn(
        f"on_lost_peer='continue': {launcher} ends all processes that it started as soon as one of them fails; start each "
        "by hand or with srun --kill-on-bad-exit=0"
    )
