"""Apply: when the result of a sync is applied to the live tensors, and how it is merged with local progress.

* ``Delay`` needs an ``Every(n)`` with a longer period. Gradients, buffers and optimizer states need ``Blocking()``; orders
  other than ``"atc"`` are for parameters.
* Several syncs in one step run in the plan's order.
* At the end of training results in flight are applied, with local progress on top; then syncs with ``AtEnd()`` run.
* Checkpoints contain messages in flight with their result, so a resumed run is exact.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Literal

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError

__all__ = ["Apply", "Blocking", "Delay", "Lerp", "Merge", "OneRound", "Rebase", "Replace"]


class Merge(Part, ABC):
    """Rule to merge a result into the live tensor."""

    needs_sent: bool = False
    """Whether the rule needs a copy of the live tensor from the time of sending."""

    elementwise: bool = False
    """Whether the rule may be called for one part of the tensors after the other, which saves memory."""

    @abstractmethod
    def __call__(self, live: Tensor, new: Tensor, sent: Tensor | None) -> None:
        """Write the merged value into ``live`` in place.

        ``sent`` is the live tensor at the time of sending, and may be overwritten.
        """


class Replace(Merge):
    """Replace the live tensor: ``live <- new``. Local progress since sending is lost."""

    @override
    def __call__(self, live: Tensor, new: Tensor, sent: Tensor | None) -> None:
        if new.data_ptr() != live.data_ptr():
            live.copy_(new)


class Lerp(Merge):
    """Interpolate: ``live <- alpha * live + (1 - alpha) * new`` (Streaming DiLoCo, arXiv 2501.18512).

    Args:
        alpha: Weight of the live tensor; 0 replaces it by the result, 1 ignores the result.

    Raises:
        ValueError: ``alpha`` outside [0, 1].
    """

    def __init__(self, alpha: float = 0.5) -> None:
        self.alpha = check_float("Lerp", "alpha", alpha, 0.0, 1.0)

    @override
    def __call__(self, live: Tensor, new: Tensor, sent: Tensor | None) -> None:
        live.lerp_(new.to(live.dtype), 1.0 - self.alpha)


class Rebase(Merge):
    """Add local progress since sending to the result: ``live <- live + (new - live_at_send)``."""

    needs_sent = elementwise = True

    @override
    def __call__(self, live: Tensor, new: Tensor, sent: Tensor | None) -> None:
        if sent is None:
            raise RuntimeError("Rebase needs a copy of the live tensor from the time of sending")
        # difference first: keeps small progress in low precision, and an equal result changes nothing
        if new.dtype == sent.dtype:
            live.add_(torch.sub(new, sent, out=sent))
        else:
            live.add_(new - sent)


class Apply(Part, ABC):
    """Schedule by which the result of a sync is applied to the live tensors."""

    merge: Merge
    delay: int = 0
    """Optimizer steps between send and apply."""

    at_next_send: bool = False
    """Whether a result is applied when the same sync sends again, see :class:`OneRound`."""

    needs_own: bool = False
    """Whether the rank needs its own message as decoded by receivers."""

    order: Literal["atc", "cta", "awc"] = "atc"
    """Order of communication and optimizer update, see :class:`Blocking`."""

    @property
    def overlaps(self) -> bool:
        """Whether training continues for a step or more while a message is pending."""
        return self.delay > 0 or self.at_next_send

    def share(self, size: int) -> float:
        """Return the share of its own change that a rank applies when it sends it, with world size ``size``."""
        return 1.0


class Blocking(Apply):
    """Apply the result in the same optimizer step.

    Args:
        order: ``"atc"`` (adapt, then combine) sends and applies after the optimizer's update. ``"cta"`` (combine, then
            adapt) does both before the forward pass of the step, so the gradient is taken at the mixed point. ``"awc"``
            (adapt while combining) sends before the forward pass and adds the optimizer's displacement to the result:
            the message is sent during forward and backward.
        merge: Rule to merge the result. ``None`` means :class:`Replace`, for ``"awc"`` :class:`Rebase`.

    Raises:
        ValueError: an unknown order, or ``order="awc"`` with a merge other than :class:`Rebase`.
    """

    def __init__(self, order: Literal["atc", "cta", "awc"] = "atc", merge: Merge | None = None) -> None:
        check_choice("Blocking", "order", order, ("atc", "cta", "awc"))
        self.order = order
        if merge is not None:
            self.merge = merge
        elif order == "awc":
            self.merge = Rebase()
        else:
            self.merge = Replace()
        if order == "awc" and not isinstance(self.merge, Rebase):
            raise RefusalError(f"Blocking(merge={merge!r}): order='awc' needs Rebase(), leave merge out")


class Delay(Apply):
    """Apply the result ``steps`` optimizer steps later; training continues meanwhile.

    Args:
        steps: Steps between sending and applying (called tau in papers). After that, ranks wait for the message.
        merge: Rule to merge the result with the progress made since sending.

    Raises:
        ValueError: ``steps < 1``.
    """

    def __init__(self, steps: int, merge: Merge | None = None) -> None:
        self.steps = check_int("Delay", "steps", steps, 1)
        if merge is None:
            merge = Rebase()
        self.merge = merge

    @property
    def delay(self) -> int:  # type: ignore[override]
        """Optimizer steps between send and apply."""
        return self.steps


class OneRound(Apply):
    """Apply the result when the same sync sends again: a message may be in flight for a whole round.

    With ``D`` the result of the previous round, ``m`` this rank's message and ``w`` the in-flight share, the outer
    optimizer gets ``w * m_now + D - w * m_previous`` (Eager updates, arXiv 2502.12996; ``w = 0`` is the plain delayed
    update, ``w = 1/N`` the eager one).

    Args:
        inflight: ``w`` in [0, 1], or ``"own_share"`` for one divided by the world size.

    Raises:
        ValueError: ``inflight`` outside [0, 1].
    """

    at_next_send = True

    def __init__(self, inflight: float | Literal["own_share"] = 0.0) -> None:
        if inflight != "own_share":
            inflight = check_float("OneRound", "inflight", inflight, 0.0, 1.0)
        self.inflight = inflight
        self.merge = Replace()

    def arguments(self) -> dict[str, object]:
        """The constructor arguments by name."""
        return {"inflight": self.inflight}

    @property
    def needs_own(self) -> bool:  # type: ignore[override]
        """Whether the in-flight share is not zero."""
        return self.inflight != 0.0

    @override
    def share(self, size: int) -> float:
        """Return the in-flight share as a number, for world size ``size``."""
        if self.inflight == "own_share":
            return 1.0 / size
        return float(self.inflight)
