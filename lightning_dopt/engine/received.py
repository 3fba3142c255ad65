"""Decides whether a message that was received can be used."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm.checksum import CHECKSUM_BYTES, is_intact, with_checksum
from lightning_dopt.comm.world import SyncError, World
from lightning_dopt.compress.packing import Packing
from lightning_dopt.engine.nonfinite import is_finite


class Inspection:
    """Checks the messages of one channel: their checksums if there are any, else what their bytes show.

    Args:
        world: The ranks.
        label: Name of the sync, for errors.
        seed: The channel's seed; a checksum is valid for one channel, step and sender only.
        checksum: Whether messages end with a checksum, see :class:`~lightning_dopt.Plan`.
    """

    def __init__(self, world: World, label: str, seed: int, checksum: bool) -> None:
        self.world = world
        self.label = label
        self.seed = seed
        self.checksum = checksum
        self.nbytes = CHECKSUM_BYTES if checksum else 0
        """Bytes of the checksum at the end of each message."""

    def _stamp(self, step: int, sender: int) -> int:
        return key(self.seed, step, sender)

    def add_checksum(self, message: Tensor, step: int) -> Tensor:
        """A message of this rank with its checksum."""
        if self.checksum:
            return with_checksum(message, self._stamp(step, self.world.rank))
        return message

    def open(self, messages: Mapping[int, Tensor], step: int) -> dict[int, Tensor]:
        """Messages by sender without their checksums.

        Raises:
            SyncError: one of them is not what its sender wrote.
        """
        if not self.checksum:
            return dict(messages)
        # Queue all checks before reading the first, which waits for the device.
        intact = {j: is_intact(message, self._stamp(step, j)) for j, message in messages.items()}
        damaged = [j for j in intact if not bool(intact[j])]
        if damaged:
            raise self._refused(damaged, step, "arrived damaged (checksum)")
        return {j: message[:-CHECKSUM_BYTES] for j, message in messages.items()}

    def check(self, messages: Mapping[int, Tensor], packings: Mapping[int, Packing | None], step: int) -> None:
        """Check length and scales of messages; those with the packing ``None`` are exact and show nothing.

        Raises:
            SyncError: one of them cannot be what its sender wrote, or holds a number that is not finite.
        """
        for j, message in messages.items():
            packing = packings[j]
            if packing is not None:
                packing.check(message, partial(self._unusable, j, step))

    def check_sum(self, total: Tensor) -> None:
        """Check a sum over all ranks, which can have no checksum: it must be finite.

        Raises:
            SyncError: the sum is not finite.
        """
        if self.checksum and not is_finite(total):
            raise SyncError(
                f"rank {self.world.rank}, step {self.world.step}, sync '{self.label}': the sum over all ranks is not finite; "
                "nothing of it was applied"
            )

    def _unusable(self, sender: int, step: int, why: str) -> SyncError:
        return self._refused([sender], step, f"cannot be used ({why})")

    def _refused(self, senders: Sequence[int], step: int, why: str) -> SyncError:
        where = f"rank {self.world.rank}, step {step}, sync '{self.label}'"
        ranks = ", ".join(map(str, senders))
        problem = f"{where}: the message of rank(s) {ranks} {why}"
        # An accelerator is not waited for, so its checks are read in a later step.
        if self.world.step != step:
            return SyncError(f"{problem}; it was applied, continue from the last checkpoint")
        return SyncError(f"{problem}; nothing of it was applied")
