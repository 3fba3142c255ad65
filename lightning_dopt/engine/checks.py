"""Checks the parameters of all ranks: finite before they are sent, and equal where a plan keeps them equal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils import later as _later
from lightning_dopt.comm.checksum import digest
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._wire import as_bytes
from lightning_dopt.engine.nonfinite import all_finite, is_finite
from lightning_dopt.flat.slots import Lane


class ParameterChecks:
    """Runs the checks of parameters on one rank.

    Args:
        world: The ranks.
    """

    def __init__(self, world: World) -> None:
        self.world = world

    def finite(self, lanes: Sequence[Lane], label: str, step: int, waits: bool = False) -> None:
        """Check that the parameters are finite before they are sent.

        Args:
            lanes: The parameters to send.
            label: Name of the sync.
            step: For the error.
            waits: Whether to wait for an accelerator, as is done anyway if other ranks continue without this one.

        Raises:
            FloatingPointError: they are not, and nothing has been sent, so that other replicas stay as they are. Without waiting
                for an accelerator the error comes two steps later, and says that the parameters were sent.
        """
        tensors = [lane.live for lane in lanes]
        checks_now = waits or self.world.links is not None or all(tensor.is_cpu for tensor in tensors)
        fate = "are not sent" if checks_now else "were sent, so that other replicas may be spoiled, too"

        def check(finite: list[float]) -> None:
            if not all(finite):
                raise FloatingPointError(
                    f"step {step}, sync '{label}': the parameters of rank {self.world.rank} are not finite and {fate}; "
                    "lower the learning rate, clip gradients, or skip the steps in which they are not finite"
                )

        if checks_now:
            check([all(is_finite(tensor) for tensor in tensors)])
        else:
            flags = [all_finite(tensor) for tensor in tensors]
            _later.read(torch.stack(flags).all(), check)

    def equal(self, lanes: Sequence[Lane], label: str, step: int) -> Comm[None]:
        """Compare a hash of the parameters of all ranks; 16 bytes per rank cross the network.

        Args:
            lanes: The parameters to compare.
            label: Name in the ledger.
            step: For the error.

        Raises:
            RuntimeError: the ranks differ. The message names those that are not like the majority.
        """
        table = torch.zeros(self.world.size, 4, device=lanes[0].live.device)
        # With zeros in the other rows, the sum is a gather.
        table[self.world.rank] = _digest(lanes)
        table = yield self.world.all_reduce(table, label, overhead=True)
        hashes = {rank: tuple(row) for rank, row in enumerate(table.tolist()) if rank in self.world.present}
        counts = Counter(hashes.values())
        # The reference is the lowest rank with the most common hash.
        reference = max(hashes, key=lambda rank: counts[hashes[rank]])
        others = [str(rank) for rank, own in hashes.items() if own != hashes[reference]]
        if others:
            raise RuntimeError(
                f"step {step}: the parameters of rank(s) {', '.join(others)} are not those of rank {reference}, although "
                "this plan keeps replicas equal; start from a checkpoint, and look for what these ranks do differently"
            )


def _digest(lanes: Sequence[Lane]) -> Tensor:
    """Return a 64-bit digest as four 16-bit numbers, which float32 and a sum with zeros keep exact."""
    total = torch.stack([digest(as_bytes(lane.live.detach()), k) for k, lane in enumerate(lanes)])
    words = digest(total.view(torch.uint8)).view(1).view(torch.uint8).to(torch.float32)
    return words[0::2] + 256.0 * words[1::2]
