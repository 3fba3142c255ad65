"""Outer optimizers, which update the anchor with the combined messages of a round."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt._utils.identity import described
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError
from lightning_dopt.optim import delayed_nesterov
from lightning_dopt.optim.stale_momentum import StaleMomentum
from lightning_dopt.outer.inner import Inner as Inner
from lightning_dopt.outer.shaping import Message, Sender, orthogonalize


class Outer(Part, ABC):
    """Base class of outer optimizers. They update the anchor; its gradient is the combined ``anchor - live``."""

    pull: float = 1.0
    """How strongly different anchors are pulled together, relative to the pull towards the averaged live weights.

    The gradient is ``anchor - mixed live + (pull - 1) (anchor - mixed anchors)``. One message is enough for it,
    ``live + (pull - 1) anchor``.
    """

    sharded: bool = True
    """Whether it works on shards of the parameters, because it treats each element by itself."""

    @abstractmethod
    def build(self, anchors: list[Tensor]) -> Optimizer:
        """Create the ``torch.optim`` optimizer of the anchor tensors."""

    def begin_step(self, optimizer: Optimizer, replicas: int) -> None:
        """Set the options of the optimizer for the step of one round; usually they stay.

        Args:
            optimizer: From :meth:`build`.
            replicas: Their number if it is fixed and their optimizers normalize gradients, else 1. Longer inner steps
                lower it, since they make up for some of the replicas.
        """

    def follow_variates(self, optimizer: Optimizer) -> None:
        """Called after :meth:`begin_step` in rounds in which the replicas have corrected their gradients."""

    def without_momentum(self, sender: Sender) -> Collection[str]:
        """Return the names of the parameters for which SGD's momentum is cleared before each step; usually none.

        Args:
            sender: From :meth:`sender`.
        """
        return ()

    def shape(self, changes: Mapping[str, Tensor], sender: Sender, message: Message) -> None:
        """Change what a rank sends next, in place; by default, orthogonalize it if the sync is isotropic.

        Args:
            changes: ``anchor - live`` by name. The tensors of one message may come in several calls.
            sender: From :meth:`sender`.
            message: Describes the round.
        """
        if message.isotropic:
            orthogonalize(changes, sender)

    def sender(self, found: Sender) -> Sender:
        """Return the facts about a replica that :meth:`shape` is to get; by default those that were found."""
        return found

    @property
    def shapes_changes(self) -> bool:
        """Whether :meth:`shape` does anything of its own. Otherwise a message need not be taken apart into its tensors."""
        return type(self).shape is not Outer.shape

    def as_sgd(self) -> tuple[float, float, bool] | None:
        """Return learning rate, momentum and Nesterov flag if the steps are those of SGD, else ``None``; for stability checks."""
        return None

    def group_pull(self) -> tuple[str, float, float] | None:
        """Return name and value of the option that pulls anchors in random groups together, and the momentum.

        ``None`` if no stability bound is known for it.
        """
        return None


class SGD(Outer):
    """``torch.optim.SGD`` on the anchor; ``SGD()`` is plain averaging.

    Args:
        lr: Outer learning rate; 1 without momentum moves the anchor onto the mean of the live weights.
        momentum: Outer momentum ``mu``: ``b <- mu b + d``, ``a <- a - lr b``.
        nesterov: Use Nesterov momentum: step with ``d + mu b`` instead of ``b``.

    Raises:
        ValueError: ``lr <= 0``, ``momentum`` outside [0, 1), or ``nesterov`` without momentum.
    """

    def __init__(self, lr: float = 1.0, momentum: float = 0.0, nesterov: bool = False) -> None:
        owner = type(self).__name__
        self.lr = check_float(owner, "lr", lr, 0.0, open_low=True)
        self.momentum = check_float(owner, "momentum", momentum, 0.0, 1.0, open_high=True)
        self.nesterov = check_flag(owner, "nesterov", nesterov)
        if nesterov and momentum == 0.0:
            raise RefusalError("SGD(nesterov=True): needs a momentum in (0, 1), got momentum=0")

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return torch.optim.SGD(anchors, lr=self.lr, momentum=self.momentum, nesterov=self.nesterov)

    @override
    def as_sgd(self) -> tuple[float, float, bool]:
        return self.lr, self.momentum, self.nesterov

    @override
    def group_pull(self) -> tuple[str, float, float]:
        return "lr", self.lr, self.momentum


class Nesterov(SGD):
    """Nesterov momentum as DiLoCo uses it (arXiv 2311.08105; defaults of the paper).

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum in (0, 1).

    Raises:
        ValueError: ``lr <= 0`` or ``momentum`` outside (0, 1).
    """

    def __init__(self, lr: float = 0.7, momentum: float = 0.9) -> None:
        check_float("Nesterov", "momentum", momentum, 0.0, 1.0, open_low=True, open_high=True)
        super().__init__(lr=lr, momentum=momentum, nesterov=True)


class HeavyBall(SGD):
    """Heavy-ball momentum (SlowMo, arXiv 1910.00643).

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum in [0, 1).

    Raises:
        ValueError: ``lr <= 0`` or ``momentum`` outside [0, 1).
    """

    def __init__(self, lr: float = 1.0, momentum: float = 0.5) -> None:
        super().__init__(lr=lr, momentum=momentum)


class GossipMomentum(Outer):
    """NoLoCo's outer step for random pairs: ``d <- alpha d - beta D - gamma (a - A)``, ``a <- a + d``.

    ``a`` is this rank's anchor, ``A`` the mean anchor of its group, and ``D`` the group's mean change ``anchor - live``. As ``D
    = A - X`` with the mean ``X`` of the live weights, this is a heavy-ball step with learning rate ``beta`` along ``(gamma /
    beta) a - (X + (gamma / beta - 1) A)``. So one message is enough for any ``gamma``. If all ranks are one group, all anchors
    are equal and ``gamma`` has no effect.

    Args:
        alpha: Outer momentum in [0, 1).
        beta: Outer learning rate, above 0.
        gamma: How strongly anchors are pulled together, above 0. With random pairs of many ranks, replicas diverge unless
            ``gamma < 2 (1 - alpha^2)``.

    Raises:
        ValueError: an option out of range.

    Source: Kolehmainen et al., "NoLoCo: No-all-reduce Low Communication Training Method for Large Models", arXiv 2506.10911;
    defaults of the authors' configurations.
    """

    def __init__(self, alpha: float = 0.5, beta: float = 0.7, gamma: float = 0.7) -> None:
        self.alpha = check_float("GossipMomentum", "alpha", alpha, 0.0, 1.0, open_high=True)
        self.beta = check_float("GossipMomentum", "beta", beta, 0.0, open_low=True)
        self.gamma = check_float("GossipMomentum", "gamma", gamma, 0.0, open_low=True)

    @property
    def pull(self) -> float:  # type: ignore[override]
        """``gamma / beta``; see :attr:`Outer.pull`."""
        return self.gamma / self.beta

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return torch.optim.SGD(anchors, lr=self.beta, momentum=self.alpha)

    @override
    def group_pull(self) -> tuple[str, float, float]:
        return "gamma", self.gamma, self.alpha


class LateMomentum(Outer):
    """CO2's outer step for changes that are one round late: heavy ball with a staleness penalty and clipped momentum.

    ``m <- clamp(mu m + g / L, -clip, clip)``, ``a <- a - lr m``; see :class:`~lightning_dopt.optim.StaleMomentum`.

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum in [0, 1). The authors use 0 up to 16 ranks, 0.2 up to 32, 0.5 up to 64, then 0.6.
        clip: Largest magnitude of each element of the momentum, at least 0; ``None`` does not clip.
        penalty: Constant part of the staleness penalty ``L``, at least 1.
        gap_aware: Use a larger ``L`` for elements of the anchor that have just moved far.

    Raises:
        ValueError: an option out of range.

    Source: Sun et al., "CO2", arXiv 2401.16265; the normalization of the gap is ours.
    """

    def __init__(
        self,
        lr: float = 1.0,
        momentum: float = 0.0,
        clip: float | None = 1.0,
        penalty: float = 1.0,
        gap_aware: bool = False,
    ) -> None:
        self.lr = check_float("LateMomentum", "lr", lr, 0.0, open_low=True)
        self.momentum = check_float("LateMomentum", "momentum", momentum, 0.0, 1.0, open_high=True)
        self.clip = clip if clip is None else check_float("LateMomentum", "clip", clip, 0.0)
        self.penalty = check_float("LateMomentum", "penalty", penalty, 1.0)
        self.gap_aware = check_flag("LateMomentum", "gap_aware", gap_aware)

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return StaleMomentum(anchors, self.lr, self.momentum, self.clip, self.penalty, self.gap_aware)

    @override
    def as_sgd(self) -> tuple[float, float, bool] | None:
        """See :meth:`Outer.as_sgd`; only without clipping and with a constant penalty."""
        if self.clip is not None or self.gap_aware:
            return None
        return self.lr / self.penalty, self.momentum, False


class DelayedNesterov(Outer):
    """Nesterov momentum for asynchronous changes that a hub gets one at a time; see :class:`~lightning_dopt.optim.DelayedNesterov`.

    Each change ``g`` immediately moves the anchor by ``lr / delay * g``. The momentum is updated only with every ``delay``-th
    change. In a plan the mean over all ranks is one change, so the momentum is updated every ``delay`` rounds.

    Args:
        lr: Outer learning rate.
        momentum: Outer momentum in [0, 1).
        delay: Changes per update of the momentum; for a hub, the number of workers.
        spread: Fraction of the momentum that is applied with each change, in [0, 1 / delay]; with 0 it is applied only with every
            ``delay``-th change.

    Raises:
        ValueError: an option out of range.

    Source: Liu et al., "Asynchronous Local-SGD Training for Language Modeling", arXiv 2401.09135; default learning rate and
    momentum are those of DiLoCo.
    """

    def __init__(self, lr: float = 0.7, momentum: float = 0.9, delay: int = 1, spread: float = 0.0) -> None:
        self.lr = check_float("DelayedNesterov", "lr", lr, 0.0, open_low=True)
        self.momentum = check_float("DelayedNesterov", "momentum", momentum, 0.0, 1.0, open_high=True)
        self.delay = check_int("DelayedNesterov", "delay", delay, 1)
        self.spread = check_float("DelayedNesterov", "spread", spread, 0.0, 1.0 / delay)

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return delayed_nesterov.DelayedNesterov(anchors, self.lr, self.momentum, self.delay, self.spread)


class Adam(Outer):
    """``torch.optim.Adam`` on the anchor, with bias correction.

    Args:
        lr: Outer learning rate.
        beta1: Decay of the first moment.
        beta2: Decay of the second moment.
        eps: Added to the square root of the second moment (federated optimization uses large values, about 1e-3).

    Raises:
        ValueError: ``lr <= 0``, a decay outside [0, 1), or ``eps < 0``.
    """

    def __init__(self, lr: float = 1e-2, beta1: float = 0.9, beta2: float = 0.99, eps: float = 1e-3) -> None:
        self.lr = check_float("Adam", "lr", lr, 0.0, open_low=True)
        self.beta1 = check_float("Adam", "beta1", beta1, 0.0, 1.0, open_high=True)
        self.beta2 = check_float("Adam", "beta2", beta2, 0.0, 1.0, open_high=True)
        self.eps = check_float("Adam", "eps", eps, 0.0)

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return torch.optim.Adam(anchors, lr=self.lr, betas=(self.beta1, self.beta2), eps=self.eps)


class FromOptimizer(Outer):
    """Any ``torch.optim`` optimizer on the anchor.

    Args:
        optimizer: Function that takes the list of anchor tensors and returns the optimizer, for example
            ``functools.partial(torch.optim.Adagrad, lr=0.1)``. In YAML: ``class_path: torch.optim.Adagrad``.

    Raises:
        TypeError: ``optimizer`` cannot be called.
    """

    def __init__(self, optimizer: Callable[[list[Tensor]], Optimizer]) -> None:
        if not callable(optimizer):
            raise TypeError(f"FromOptimizer(optimizer={optimizer!r}): must be a function of a list of tensors")
        self.optimizer = optimizer

    def __repr__(self) -> str:
        return f"FromOptimizer(optimizer={described(self.optimizer)})"

    @override
    def build(self, anchors: list[Tensor]) -> Optimizer:
        return self.optimizer(anchors)


def clear_momentum(optimizer: Optimizer, anchor: Tensor, part: slice = slice(None)) -> None:
    """Clear SGD's momentum of an anchor, or of a part of its flat values; see :meth:`Outer.without_momentum`."""
    momentum = optimizer.state.get(anchor, {}).get("momentum_buffer")
    if momentum is not None:
        momentum.view(-1)[part].zero_()
