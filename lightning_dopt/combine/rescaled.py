"""Averaging that compensates for the smaller norm of the mean of many different messages."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.combine.base import SyncLike, WeightedSum, Wire
from lightning_dopt.comm.world import Comm
from lightning_dopt.errors import RefusalError


class Rescaled(WeightedSum):
    """Weighted sum multiplied by ``m**power``, where ``m`` is the number of messages, including this rank's own.

    The mean of ``m`` uncorrelated changes has a norm ``sqrt(m)`` times smaller than each change. ``power=0.5`` compensates for
    this. Equal changes become larger by the same factor, so the outer learning rate may have to be smaller.

    Args:
        power: Exponent, at least 0; 0 is plain averaging.

    Raises:
        ValueError: ``power < 0``, or a sync without ``signal="delta"``.

    Source: the outer gradients of Douillard et al., "DiPaCo", arXiv 2403.10616; the formula could not be checked against the paper.
    """

    in_place = False

    def __init__(self, power: float = 0.5) -> None:
        self.power = check_float("Rescaled", "power", power, 0.0)

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        if sync.signal != "delta":
            raise RefusalError(f"Sync(signal={sync.signal!r}, combine={self!r}): rescales changes, use signal='delta'")

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        received = len({wire.rank, *wire.topology.row(wire.size, wire.rank, wire.round)})
        mixed = yield from wire.mix(value)
        return mixed.mul_(received**self.power)
