"""How long a site waits for a silent store, before it trains on alone."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable
from typing import Any, TypeVar

from lightning_dopt_command.store.client import now

from .pace import Pace

T = TypeVar("T")

LONGEST_WAIT = 10.0
"""Seconds after which a site that is cut off continues alone, even if its rounds are longer, unless a return takes longer."""
LONGEST_RETURN = 600.0
"""Most seconds that it waits in order to save a return."""
LAST_WAIT = 120.0
"""Seconds for which a machine under a launcher waits for a silent store, once it has nothing left to train."""


class SilentStoreError(Exception):
    """The store is silent, and the site has stopped waiting for a task, which continues."""

    def __init__(self, task: asyncio.Future[Any]) -> None:
        self.task = task


class Patience:
    """Waits for work that needs the store, and raises :class:`SilentStoreError` if that stays silent.

    Args:
        pace: Pace of this site, with its history.
    """

    def __init__(self, pace: Pace) -> None:
        self.pace = pace
        self.history = pace.history
        self.client = pace.client

    async def for_a_round(self, work: Awaitable[T]) -> T:
        """Wait during training. Waiting as long as a return takes costs at most twice as much as the better choice."""
        least = min(self.pace.timing().round, LONGEST_WAIT)
        return await self.for_seconds(work, least, silence=min(self._return_seconds(), LONGEST_RETURN))

    def _return_seconds(self) -> float:
        """Estimate a return by the slowest line of the last round, so that all sites wait equally long."""
        member = self.pace.member
        offers = self.history.head.offers
        others = {offer.number for offer in offers} - {member.number}
        # Steps during a return are lost only as far as others repeat them, and a pair exchanges a small model at once.
        if offers and len(others) < (1 if member.is_large else 2):
            return 0.0
        transfer = max((offer.transfer for offer in offers), default=0.0) or member.home_transfer
        bits = 8 * member.return_bytes / member.layout.numel
        return max(transfer * bits * member.layout.rounds_per_period, member.return_bytes * self.pace.byte_seconds)

    async def at_the_end(self, work: Awaitable[T]) -> T:
        """Wait after the last step. Without a launcher, requests end with an error after the option ``timeout``."""
        if self.client.gives_up:
            return await self.for_seconds(work, math.inf)
        return await self.for_seconds(work, LAST_WAIT)

    async def for_seconds(self, work: Awaitable[T], seconds: float, silence: float = 0.0) -> T:
        """Wait at least for so many seconds, and until the store has not answered for those of ``silence``.

        Raises:
            SilentStoreError: the work continues in the background.
        """
        if not self.pace.member.may_train_offline:
            return await work
        task = asyncio.ensure_future(work)
        began = answered = now()
        try:
            while not task.done():
                if not self.client.is_cut_off:
                    answered = now()
                has_waited_enough = self.client.is_cut_off and now() >= max(began + seconds, answered + silence)
                # Training alone begins with a copy of the anchors, so they must not be between two records.
                if has_waited_enough and not self.history.changing:
                    raise SilentStoreError(task)
                await asyncio.wait([task], timeout=0.25)
        except asyncio.CancelledError:
            task.cancel()
            raise
        return task.result()
