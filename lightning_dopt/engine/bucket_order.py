"""The order in which buckets of gradients leave: that in which the first backward pass has completed them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import torch

from lightning_dopt._utils import later
from lightning_dopt.comm.host import upload
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.flat.slots import Lane


class BucketOrder:
    """One order for all ranks. It decides only when a bucket leaves, so a checkpoint need not hold it.

    Until the ranks have agreed, the tensors that were registered last come first.

    Args:
        buckets: The layout of each bucket.
        names: All parameters, in the order of the module.
    """

    def __init__(self, buckets: Sequence[Lane], names: Iterable[str]) -> None:
        place = {name: k for k, name in enumerate(names)}
        first = [min(place[field.name] for field in bucket.fields) for bucket in buckets]
        self.buckets = sorted(range(len(buckets)), key=lambda k: -first[k])
        self.is_open = len(buckets) > 1
        """Whether the ranks have yet to agree."""
        self._turns: dict[int, int] = {}
        self._agreed_turns: Callable[[], list[int]] | None = None

    def begin_pass(self) -> None:
        """Take the agreed order, now that no bucket is in flight."""
        if self._agreed_turns is not None:
            self.buckets.sort(key=self._agreed_turns().__getitem__)
            self._agreed_turns = None

    def completed(self, bucket: int) -> None:
        """Note that the backward pass has delivered the last gradient of a bucket."""
        self._turns.setdefault(bucket, len(self._turns))

    def agree(self, world: World, device: torch.device, label: str) -> Comm[None]:
        """Give each bucket its latest turn on any rank. One that some rank has not completed comes last. Collective."""
        self.is_open = False
        may_lose_ranks = world.links is not None or world.continues
        if world.size == 1 or may_lose_ranks:
            return
        count = len(self.buckets)
        own = upload([self._turns.get(k, count) for k in range(count)], torch.int32, device)
        turns = yield world.all_reduce_max(own, label)
        self._agreed_turns = turns.tolist if turns.is_cpu else later.copying(turns)
