"""Base classes of corrections, which change gradients, parameters or messages around the inner optimizer step."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.part import Part
from lightning_dopt.combine.base import SyncLike
from lightning_dopt.flat.slots import Lane


@dataclass(frozen=True)
class Context:
    """The replica that a correction works on.

    Attributes:
        rank: This rank.
        size: World size.
        lanes: The flat buffers that together hold all trainable parameters.
        parameters: The same tensors by name.
        lr: Returns the inner optimizer's current learning rate of a parameter, by name.
        state: Returns the inner optimizer's state tensor of a parameter, by name and key (``KeyError`` if there is none yet).
        inner: Returns the inner optimizer of a parameter, by name, and the group with its options there.
        means: Weight of each rank's replica in the mean model; they sum to one.
        norm: Returns the L2 norm over the whole replica, for the norm over the part of it that this rank has.
    """

    rank: int
    size: int
    lanes: Sequence[Lane]
    parameters: Mapping[str, Tensor]
    lr: Callable[[str], float]
    state: Callable[[str, str], Tensor]
    inner: Callable[[str], tuple[Optimizer, Mapping[str, Any]]]
    means: Sequence[float]
    norm: Callable[[Tensor], Tensor] = lambda norm: norm


class PlanLike(Protocol):
    """The part of a plan that a correction may read."""

    @property
    def syncs(self) -> Sequence[SyncLike]:
        """The syncs, in order."""

    @property
    def corrections(self) -> Sequence[Correction]:
        """All corrections of the plan, in order."""

    def __iter__(self) -> Iterator[SyncLike]:
        """Iterate over the syncs."""


class Correction(Part, ABC):
    """Configuration of a correction, without state; :meth:`bind` creates the object with state for one replica."""

    slots: frozenset[str] = frozenset()
    """Slots of the syncs that the correction changes; with ``"tracker"`` it sends an additional message."""

    remembers: bool = False
    """Whether it compensates for the compression error of these syncs, like an error-feedback memory."""

    directs: bool = False
    """Whether it takes steps in place of the inner optimizer, which gives its learning rate and weight decay only; see
    :attr:`BoundCorrection.directions`."""

    needs_gradients: bool = True
    """Whether parameters that the loss uses on no rank get a gradient of zero; without one, optimizers do not change them."""

    second_pass: bool = False
    """Whether it takes a second forward and backward pass in some steps."""

    tolerates_rest: bool = False
    """Whether it stays correct if neighbors do not answer for some rounds."""

    sharded: bool = False
    """Whether it stays correct if a rank has only a shard of each parameter. It must not need whole matrices, and norms over all
    parameters must go through :attr:`Context.norm`."""

    tolerates_loss: bool = False
    """Whether it stays correct if ranks fail, because its state does not depend on other ranks."""

    def check(self, plan: PlanLike) -> None:
        """Raise a one-line ``ValueError`` if the correction does not support the plan's syncs."""

    def check_size(self, plan: PlanLike, n: int) -> None:
        """Raise a one-line ``ValueError`` if the correction does not support the plan's topologies with world size ``n``."""

    def suits(self, momentum: bool, adaptive: bool) -> str | None:
        """Advice for the user if the correction does not support the inner optimizer; ``None`` if it does.

        Args:
            momentum: Whether the inner optimizer has momentum.
            adaptive: Whether it scales each element of the gradient by statistics of earlier gradients, as Adam does.
        """
        return None

    @abstractmethod
    def bind(self, context: Context) -> BoundCorrection:
        """Create the object that applies the correction to one replica."""


class BoundCorrection:
    """A correction of one replica, with its state. All hooks do nothing by default."""

    slots: frozenset[str] = frozenset()
    """Slots of the syncs for which :meth:`publish`, :meth:`on_applied` and the like are called."""

    needs_own: bool = False
    """Whether :meth:`on_received` must be called, with this rank's decoded message."""

    reads_sent: bool = True
    """Whether any hook needs the lane as it was when a message was formed. If not, the lane itself may hold the message."""

    passes: int = 1
    """Number of forward and backward passes per step, set by :meth:`on_begin`; :meth:`perturb` is called before the second."""

    compares_passes: bool = False
    """Whether it subtracts the gradients of the two passes. Then both draw the same dropout masks, and loss scaling is refused."""

    looks_ahead: bool = False
    """Whether :attr:`contributes_next` is set before :meth:`on_round`."""

    contributes_next: bool = True
    """Whether this rank contributes to the round after the current one."""

    positions: Sequence[Tensor] = ()
    """Indices of the trained elements of each lane, if only some are trained. Parameters and gradients are sent for these only."""

    directions: Collection[str] = ()
    """Names of the parameters with a synchronized gradient that is the direction ``d`` of the step itself. They are stepped by
    ``x <- (1 - lr weight_decay) x - lr d``, without the rule of the inner optimizer."""

    phase: int | None = None
    """Index of the compressor in :class:`~lightning_dopt.compress.Phases` from now on, if the correction decides it."""

    temporaries: int = 0
    """Number of vectors like a lane that :meth:`on_applied` creates at once; counted in memory forecasts."""

    restarts: bool = False
    """Whether :meth:`restart` lets it forget earlier steps. Otherwise a write to the weights gets a warning, if it has state."""

    def restart(self) -> None:
        """Begin again from the present weights, which the user's code has overwritten. By default all state becomes zero.

        A rank calls it as soon as it has found the write, and all ranks call it together once they have agreed on it.
        """
        for tensor in self.state().values():
            tensor.zero_()

    def rechosen(self) -> bool:
        """Whether :attr:`positions` have changed since the last call."""
        return False

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        """Called once before training, with the lanes of each sync in :attr:`slots`."""

    def on_begin(self, due: Collection[str]) -> None:
        """Called before the first forward pass of a step; may move the parameters until :meth:`restore`.

        Args:
            due: Slots of the syncs that run between the two passes of this step.
        """

    def on_backward(self, names: Collection[str]) -> None:
        """Called after every backward pass, before all other hooks; may change ``p.grad`` in place, but must not keep state."""

    def perturb(self, names: Collection[str]) -> None:
        """Called after the first backward pass if :attr:`passes` is 2; moves these parameters for the second pass."""

    def restore(self, names: Collection[str]) -> None:
        """Called after the last backward pass; moves the parameters back to the point of the update and keeps the gradients."""

    def on_gradient(self, names: Collection[str]) -> None:
        """Called after the backward pass, before gradients are sent; may change ``p.grad`` of these parameters in place."""

    def on_stepped(self) -> None:
        """Called after the optimizer's update, before parameters are sent; may change the parameters in place."""

    def on_round(self, slot: str, lane: Lane, contributes: bool, share: float) -> None:
        """Called before :meth:`publish`: whether this rank contributes to the round, and the total weight of all contributors."""

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        """Called before ``message`` is sent; may change it in place. It is a copy with the layout of the lane."""

    def on_received(self, slot: str, lane: Lane, own: Tensor | None, result: Tensor) -> None:
        """Called before a result is applied to the lane or its anchor, if :attr:`needs_own`; may change ``result`` in place.

        Args:
            slot: The slot of the sync.
            lane: The lane of the message.
            own: This rank's message as decoded by the receivers; ``None`` if it did not contribute to the round.
            result: The combined messages.
        """

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        """Called after a result has been applied to the lane.

        Args:
            slot: The slot of the sync.
            lane: The lane, which now holds the result.
            sent: Value of the lane when the message was sent.
            new: The result itself. With ``order="awc"`` the lane holds it plus the inner optimizer's displacement.
            steps: Optimizer steps since the last result.
        """

    def scratch(self) -> list[Tensor]:
        """Buffers that are not in checkpoints; counted in memory forecasts."""
        return []

    def state(self) -> dict[str, Tensor]:
        """Tensors for the checkpoint; they are overwritten in place on resume."""
        return {}
