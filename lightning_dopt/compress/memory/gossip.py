"""Memories for gossip: lossy messages of parameters converge with them, and the mean over the ranks is preserved."""

from __future__ import annotations

import warnings

import torch
from torch import Tensor

from lightning_dopt._utils import later as _later
from lightning_dopt._utils.checks import check_float
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory.base import Memory
from lightning_dopt.compress.modulo import Modulo, check_bits
from lightning_dopt.compress.quantize import Int8


class Difference(Memory):
    """CHOCO: gossip on public copies ``xh`` of the parameters, which are updated by compressed differences.

    ``c = C(x - xh)``, ``xh <- xh + c``, ``m <- m + sum_j W_ij c_j``, result ``x + gamma (m - xh)``. ``m`` equals
    ``sum_j W_ij xh_j`` at all times. On a changing topology a pair of copies is kept for every past neighbor, and updated at each
    exchange with it. If the columns of ``W`` sum to one (for a fixed ``W``:
    symmetric), the mean of ``x`` over the ranks is preserved exactly, with any compressor. The coarser the
    compressor, the smaller ``gamma`` must be; ``Identity`` with ``gamma = 1`` is plain gossip.

    Source: Koloskova, Stich, Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
    Communication", ICML 2019, algorithm 6.

    Args:
        codec: a contractive compressor, or an unbiased one (then scaled).
        gamma: step towards the neighbors' copies, in (0, 1]. On a ring of 8 with the largest 10 % sent, 0.2 converges
            fast and 0.4 diverges.

    Raises:
        ValueError: ``codec`` is not a compressor or ``gamma`` outside (0, 1].
    """

    keys = ("own", "mixed")
    moved = ("own", 1.0)
    codes_values = True
    neighbor_copies = True
    tolerates_loss = True
    needs_sum = True

    def __init__(self, codec: Compressor, gamma: float = 1.0) -> None:
        super().__init__(codec)
        self.gamma = check_float("Difference", "gamma", gamma, 0.0, 1.0, open_low=True)

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``x - xh``."""
        return signal - state["own"]

    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``m <- m + mixed``; ``x + gamma (m - xh)``."""
        state["mixed"].add_(mixed)
        return torch.sub(state["mixed"], state["own"], out=mixed).mul_(self.gamma).add_(signal)


class DeepSqueeze(Memory):
    """Gossip on compressed parameters with error feedback on each rank.

    ``v = x + e``, ``c = C(v)``, ``e <- v - c``, result ``x + eta (sum_j W_ij c_j - c_i)``. There is no state per neighbor, so
    the topology may change from round to round. Wherever ``W`` preserves a mean of uncompressed parameters, that mean
    of ``x`` is preserved exactly, with any compressor. The ranks reach only approximate consensus: the remaining squared distance
    falls about as ``eta^2``, while convergence gets slower. On a ring of 8 that sends
    the largest 10 % of normal vectors, it ends at 5e-2, 5e-3 and 1e-3 of the initial squared distance with ``eta`` 0.3, 0.1
    and 0.05. :class:`Difference` converges to zero, but needs a copy per neighbor on a changing topology.

    Args:
        codec: a contractive compressor, or an unbiased one (then scaled).
        eta: step towards the neighbors' messages, in (0, 1].

    Raises:
        ValueError: ``codec`` is not a compressor or ``eta`` outside (0, 1].

    Source: Tang et al., "DeepSqueeze: Decentralization Meets Error-Compensated Compression", arXiv 1907.07346.
    """

    keys = ("error",)
    codes_values = True
    tolerates_loss = True
    needs_sum = True

    def __init__(self, codec: Compressor, eta: float) -> None:
        super().__init__(codec)
        self.eta = check_float("DeepSqueeze", "eta", eta, 0.0, 1.0, open_low=True)

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``e <- x + e``, returned in place."""
        return state["error"].add_(signal)

    def sent(self, own: Tensor, state: dict[str, Tensor]) -> None:
        """``e <- e - c``."""
        state["error"].sub_(own)

    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``x + eta (mixed - c)``."""
        return mixed.sub_(own).mul_(self.eta).add_(signal)


class Rounded(Memory):
    """Gossip on rounded weights, without any state: ``c = C(x)``, result ``x + sum_j W_ij c_j - c_i``.

    Wherever ``W`` preserves the mean of the weights, so does this rule, since no rounding error stays in that mean. Replicas
    come only as close as the codec resolves, so it suits eight bits or more. The topology may change from round to round.

    Args:
        codec: a fine quantizer; ``None`` means ``Int8()``.

    Raises:
        ValueError: ``codec`` is not a compressor.
    """

    keys = ()
    codes_values = True
    tolerates_loss = True
    needs_sum = True

    def __init__(self, codec: Compressor | None = None) -> None:
        super().__init__(codec or Int8())

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``x``."""
        return signal.clone()

    def sent(self, own: Tensor, state: dict[str, Tensor]) -> None:
        """Do nothing: there is no state."""

    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``x + mixed - c``."""
        return mixed.sub_(own).add_(signal)


class MoniQua(Memory):
    """Modulo quantization: only remainders are sent, and receivers reconstruct the values with the help of their own. No state.

    If no coordinate of two neighbors differs by more than ``theta``, the receiver of ``q_j``, which is ``x_j / B``
    modulo one in ``bits`` bits, knows ``x_j`` up to ``B 2^-(bits + 1)``: among the numbers with that remainder, it is the one
    closest to its own value. Here ``B = 2 theta / (1 - 2^-bits)``. The result is ``x_i + sum_j W_ij (y_ij - y_ii)``, where ``y_ij``
    is rank ``i``'s reconstruction of ``x_j``. All receivers reconstruct the same number, so the mean of ``x`` is preserved up to
    rounding; the ranks stay about a quantum ``B / 2^bits`` apart. The topology may change from round to round.

    If ``theta`` is too small, nothing diverges, but values are reconstructed wrongly and the ranks do not reach consensus. So up to
    1024 coordinates of each received message are checked. A warning is given when one seems to be more than
    0.9 ``theta`` away, which happens soon after ``theta`` is too small, and never while all are within that distance. Ranks must be
    within ``theta`` from the start.

    Args:
        bits: bits per coordinate, 1 to 16.
        theta: largest difference of a coordinate between neighbors, in the units of the parameters; positive.

    Raises:
        ValueError: ``bits`` outside 1 to 16, or ``theta`` not positive.

    Source: Lu, De Sa, "Moniqua: Modulo Quantized Communication in Decentralized SGD", arXiv 2002.11787.
    """

    keys = ()
    codes_values = True
    tolerates_loss = True
    relative = True

    def __init__(self, bits: int, theta: float) -> None:
        self.bits = check_bits("MoniQua", bits)
        self.theta = check_float("MoniQua", "theta", theta, 0.0, open_low=True, open_high=True)

    @property
    def codec(self) -> Compressor:  # type: ignore[override]
        """Encodes the remainders."""
        return Modulo(self.bits)

    @property
    def modulus(self) -> float:
        """``B = 2 theta / (1 - 2^-bits)``, in the units of the coordinates."""
        return 2.0 * self.theta / (1.0 - 2.0**-self.bits)

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``x / B`` modulo one, in the precision of ``x``."""
        share = signal / self.modulus
        return share.sub_(share.round())

    def sent(self, own: Tensor, state: dict[str, Tensor]) -> None:
        """Do nothing: there is no state."""

    def unwrap(self, decoded: Tensor, signal: Tensor) -> Tensor:
        """``B (q + k)`` with the integer ``k`` that brings it closest to ``signal``."""
        value = (signal / self.modulus).sub_(decoded).round_().add_(decoded).mul_(self.modulus)
        self._check_theta(value, signal)
        return value

    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``x + mixed - y_ii``."""
        return mixed.sub_(self.unwrap(own, signal)).add_(signal)

    def _check_theta(self, value: Tensor, signal: Tensor) -> None:
        """Warn if a coordinate is farther away than 0.9 ``theta`` plus the rounding error."""
        stride = max(1, value.numel() // 1024)
        if value.numel():
            _later.check((value[::stride] - signal[::stride]).abs().amax(), self._warn)

    def _warn(self, farthest: list[float]) -> None:
        if farthest[0] > 0.9 * self.theta + self.modulus * 2.0 ** -(self.bits + 1):
            warnings.warn(
                f"{self!r}: a coordinate is {farthest[0]:.3g} from a neighbor's, and beyond theta={self.theta:g} ranks do not "
                "reach consensus; use a larger theta, or start from equal parameters",
                stacklevel=2,
            )
