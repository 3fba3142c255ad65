"""Several machines: how many ranks each has, and which backend crosses the link."""

from __future__ import annotations

import os

from lightning_dopt.comm import hosting, plain
from lightning_dopt.plan import Plan


def ranks_per_machine() -> int:
    """Return the ranks of each machine, as the launcher has numbered them; 1 if machines differ in that. Collective."""
    own = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0"))
    local_ranks = plain.all_gather(int(own))
    count = max(*local_ranks, 0) + 1
    if local_ranks != list(range(count)) * (len(local_ranks) // count):
        return 1
    return count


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
    return any(sync.isotropic for sync in plan) and not sends_gradients
