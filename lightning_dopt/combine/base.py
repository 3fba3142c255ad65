"""Base classes of the rules that combine the messages of several ranks into one result."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Literal, Protocol

import torch
from torch import Tensor

from lightning_dopt._utils.part import Part
from lightning_dopt.comm.world import Comm
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import Outer
from lightning_dopt.sync.apply import Apply
from lightning_dopt.sync.schedules import When
from lightning_dopt.sync.what import What
from lightning_dopt.topology.base import Topology


class SyncLike(Protocol):
    """The part of a sync that a combine rule or a correction may read."""

    when: When
    what: What
    signal: Literal["value", "delta"]
    codec: Codec
    topology: Topology
    combine: Combine
    outer: Outer | None
    apply: Apply

    @property
    def label(self) -> str:
        """Name of the sync in logs and errors."""


class Decode(Protocol):
    """Adds ``weight`` times one rank's decoded message to ``out``."""

    def __call__(self, out: Tensor, weight: float) -> None:
        """Add to ``out`` in place."""


class Wire(Protocol):
    """Communication during one round of a sync, as used by combine rules."""

    size: int
    rank: int
    topology: Topology
    round: int
    """Round of the topology in the first exchange; later exchanges of the same sync use the following rounds."""

    def mix(self, value: Tensor, exchange: int = 0) -> Comm[Tensor]:
        """Encode, exchange and decode once. Returns ``sum_j W[i, j] C(value_j)``, or the result of the codec's memory.

        May overwrite ``value``. ``exchange`` is the index of the exchange within this round of the sync.
        """

    def swap(self, send: Mapping[int, Tensor], receive: Mapping[int, int]) -> Comm[dict[int, Tensor]]:
        """Send each rank its bytes in ``send`` and receive as many as ``receive`` says. Returns the received bytes by rank."""


class Combine(Part, ABC):
    """Base class of rules that combine weighted messages into one tensor.

    Messages are passed in ascending order of their rank. Results are therefore bitwise reproducible, and equal on all ranks
    that get the same messages.
    """

    linear: bool = True
    """Whether one exchange is a weighted sum, so that an all-reduce or a memory that needs a sum can be used."""

    extra_bytes: int = 0
    """Additional bytes per message."""

    in_place: bool = True
    """Whether the rule may get the live buffer itself, as it does not need its value after the exchange."""

    results: Compressor | None = None
    """Compressor that sends results of the rule without loss, for the second of two phases; ``None``: that of the messages."""

    by_coefficient: bool = False
    """Whether the rule gets messages in the basis in which they are sparse (:meth:`Compressor.coefficients`)."""

    normalizes: bool = False
    """Whether the rule divides by weights that are sent with the messages; rows of the mixing matrix need not sum to one then."""

    partial: bool = False
    """Whether the rule works if some ranks do not contribute to a round."""

    tolerates_loss: bool = True
    """Whether the mean over the ranks is preserved if a message is lost; used for linear rules only."""

    mixes: bool = True
    """Whether :meth:`communicate` calls :meth:`Wire.mix`; for forecasts of memory."""

    def check(self, sync: SyncLike) -> None:
        """Raise a one-line ``ValueError`` if the rule does not support the other components of the sync."""

    def check_size(self, sync: SyncLike, n: int) -> None:
        """Raise a one-line ``ValueError`` if the rule does not support the sync's topology with world size ``n``."""

    def exchanges(self, topology: Topology, n: int) -> int:
        """Number of exchanges in one round of the sync."""
        return 1

    def vectors(self, degree: int) -> int:
        """Number of vectors that :meth:`communicate` itself holds on a rank with ``degree`` neighbors; for forecasts of memory."""
        return 0

    def state(self, start: Tensor, topology: Topology, n: int, rank: int) -> dict[str, Tensor]:
        """Create the initial state for a lane with the value ``start``."""
        return {}

    def communicate(self, wire: Wire, value: Tensor, state: dict[str, Tensor]) -> Comm[Tensor]:
        """Run one round of the sync. Takes this rank's ``value`` and returns the combined result."""
        return (yield from wire.mix(value))

    @abstractmethod
    def __call__(self, messages: Sequence[tuple[float, Decode]], out: Tensor) -> None:
        """Combine the ``(weight, decode)`` pairs of one exchange into ``out``, which is zero before the call."""


class WeightedSum(Combine):
    """Base class of rules with exchanges that are weighted sums with the weights of the topology: ``sum_j W[i, j] m_j``."""

    def __call__(self, messages: Sequence[tuple[float, Decode]], out: Tensor) -> None:
        """See :class:`Combine`."""
        for weight, decode in messages:
            decode(out, weight)


def check_plain(rule: Combine, sync: SyncLike) -> None:
    """Check a sync for rules that send additional data with each message.

    Raises:
        ValueError: a lossy codec, a slot other than parameters, ``signal="delta"``, an outer optimizer, or an order other than
            ``"atc"``.
    """
    if not isinstance(sync.codec, Identity):
        raise RefusalError(f"Sync(codec={sync.codec!r}, combine={rule!r}): needs exact messages, use Identity()")
    if sync.what.slot != "parameters" or sync.signal != "value" or sync.outer is not None:
        raise RefusalError(f"Sync(combine={rule!r}): needs parameters with signal='value' and no outer")
    if sync.apply.delay or sync.apply.order != "atc":
        raise RefusalError(f"Sync(apply={sync.apply!r}, combine={rule!r}): use apply=Blocking(order='atc')")


def number(value: float, like: Tensor) -> Tensor:
    """Return ``value`` as a float64 tensor with one element, on the device of ``like``."""
    return torch.full((1,), value, dtype=torch.float64, device=like.device)
