"""Gossip averaging with a decaying gain, for noisy messages."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.combine.base import SyncLike, WeightedSum, Wire
from lightning_dopt.comm.world import Comm
from lightning_dopt.errors import RefusalError


class Damped(WeightedSum):
    """Gossip averaging with a decaying gain: ``x <- x + b_t (sum_j W[i, j] m_j - x)``.

    In round ``t`` the gain is ``b_t = gain (offset / (t + offset))**power``. A constant gain below one is lazy mixing. With a
    decaying gain the effect of noisy messages on ``x`` stays bounded. If the learning rate decays faster than the gain (with a
    larger exponent than ``power``), decentralized SGD escapes saddle points and converges to local minima of non-convex losses.

    Args:
        gain: Initial gain ``b_0``, in (0, 1].
        power: Decay exponent; 0 keeps the gain constant.
        offset: Rounds until the gain has decreased by a factor of ``2**power``, above 0.

    Raises:
        ValueError: an argument out of range, or a sync with ``signal="delta"``.

    Source: Swenson, Murray, Poor, Kar, "Distributed Stochastic Gradient Descent: Nonconvexity, Nonsmoothness, and
    Convergence to Local Minima", arXiv 2003.02818.
    """

    in_place = False

    def __init__(self, gain: float = 1.0, power: float = 0.0, offset: float = 1.0) -> None:
        self.gain = check_float("Damped", "gain", gain, 0.0, 1.0, open_low=True)
        self.power = check_float("Damped", "power", power, 0.0)
        self.offset = check_float("Damped", "offset", offset, 0.0, open_low=True)

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        if sync.signal != "value":
            raise RefusalError(f"Sync(signal={sync.signal!r}, combine={self!r}): mixes values, use signal='value'")

    def vectors(self, degree: int) -> int:
        """The value before mixing."""
        return 1

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """See :meth:`Combine.communicate`."""
        gain = self.gain * (self.offset / (wire.round + self.offset)) ** self.power
        own = value.clone()
        mixed = yield from wire.mix(value)
        return own.lerp_(mixed, gain)
