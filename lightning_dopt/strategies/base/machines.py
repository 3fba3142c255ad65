"""``slow_link`` on several machines: which ranks form a replica, and which backend crosses the link."""

from __future__ import annotations

import os
from collections.abc import Callable

from lightning_dopt._earlier.defaults import is_text_of
from lightning_dopt.comm import plain
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.plan import Plan


def ranks_per_machine() -> int:
    """Return the ranks of each machine, as the launcher has numbered them; 1 if machines differ in that. Collective."""
    own = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0"))
    local_ranks = plain.all_gather(int(own))
    count = max(*local_ranks, 0) + 1
    if local_ranks != list(range(count)) * (len(local_ranks) // count):
        return 1
    return count


def crosses_by_gloo(plan: Plan, world_size: int) -> bool:
    """Return whether the messages between machines travel over gloo, unless the user names a backend.

    NCCL keeps a kernel running during a transfer. Code that synchronizes the device, such as every optimizer of bitsandbytes, would
    wait for it. NCCL also refuses ranks with different versions.
    """
    sends_gradients = any(sync.what.slot == "gradients" and sync.topology.is_mean(world_size) for sync in plan)
    return any(sync.isotropic for sync in plan) and not sends_gradients


def within_as_begun(text: str, make: Callable[[int], Plan], world_size: int) -> int | None:
    """Return the ranks per replica of a stored plan; ``None`` if ``make`` gives that plan for no number."""
    for within in range(1, world_size + 1):
        if world_size % within == 0 and is_text_of(text, make(within)):
            return within
    return None


def tell_replicas(within: int) -> None:
    """Say how the ranks form replicas, which the user has left open."""
    if within == 1:
        rank_zero_info("slow_link: the resumed run continues as it began, with a replica on each device")
    else:
        rank_zero_info(f"slow_link: {within} devices form one replica; with within=1 each would be its own")
