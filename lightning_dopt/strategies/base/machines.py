"""Several machines: where the ranks are, and which backend crosses the link."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass

from lightning_dopt.comm import hosting, plain
from lightning_dopt.plan import Plan

SCATTERED = "the ranks of a machine are not consecutive; start them in blocks, as with `srun --distribution=block`"


@dataclass(frozen=True)
class Machines:
    """Equal machines with consecutive ranks. Where the ranks lie otherwise, each counts as a machine."""

    count: int = 1
    size: int = 1
    """The ranks of each."""
    is_scattered: bool = False
    """Whether the launcher has dealt the ranks out among the machines, as SLURM's cyclic order does."""

    @classmethod
    def of_local_ranks(cls, local_ranks: Sequence[int]) -> Machines:
        """Read the number that each rank has on its machine."""
        size = max(*local_ranks, 0) + 1
        count = len(local_ranks) // size
        if list(local_ranks) == list(range(size)) * count:
            return cls(count, size)
        are_in_blocks = all(
            own in (0, before + 1) for before, own in zip([-1, *local_ranks], local_ranks, strict=False)
        )
        return cls(len(local_ranks), 1, is_scattered=not are_in_blocks)

    @property
    def sharing_a_link(self) -> int:
        """The number of consecutive ranks behind one link; 1 on a single machine, where each rank counts its own bytes."""
        return self.size if self.count > 1 else 1


def of_launcher() -> Machines:
    """Return the machines as the launcher has numbered their ranks. Collective."""
    own = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0"))
    return Machines.of_local_ranks(plain.all_gather(int(own)))


def are_numbered() -> bool:
    """Return whether a launcher has said which ranks share a machine. Otherwise they count as one machine. Collective."""
    has_number = "LOCAL_RANK" in os.environ or "SLURM_LOCALID" in os.environ
    return all(plain.all_gather(has_number or hosting.current().relay is not None))


def crosses_by_gloo(plan: Plan, world_size: int) -> bool:
    """Return whether the messages between machines travel over gloo, unless the user names a backend.

    NCCL keeps a kernel running during a transfer. Code that synchronizes the device, such as every optimizer of bitsandbytes, would
    wait for it. NCCL also refuses ranks with different versions.
    """
    sends_gradients = any(sync.what.slot == "gradients" and sync.topology.is_mean(world_size) for sync in plan)
    return plan.is_for_slow_links and not sends_gradients
