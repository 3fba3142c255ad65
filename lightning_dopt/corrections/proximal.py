"""Proximal terms that keep local steps close to the last common weights: FedProx, FedSpeed and consensus ADMM."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice, check_float
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import fields, index, numbered, zeros
from lightning_dopt.corrections.rounds import BoundParticipant, single_delta_sync
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class Proximal(Correction):
    """FedProx: adds ``mu / 2 |x - x_agreed|^2`` to the loss, where ``x_agreed`` is the result of the last sync.

    Args:
        mu: Weight of the proximal term, at least 0; 0.001 to 1 in the paper.

    Raises:
        ValueError: ``mu < 0``, or a plan without a sync of the parameters.

    Source: Li et al., "Federated Optimization in Heterogeneous Networks" (FedProx), arXiv 1812.06127, algorithm 2.
    """

    slots = frozenset({"parameters"})

    def __init__(self, mu: float = 0.01) -> None:
        self.mu = check_float("Proximal", "mu", mu, 0.0)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        if not any(s.what.slot == "parameters" for s in plan):
            raise RefusalError("Proximal: needs a sync of the parameters")

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundProximal(self.mu, context)


class _BoundProximal(BoundParticipant):
    slots = frozenset({"parameters"})
    restarts = True

    def __init__(self, mu: float, context: Context) -> None:
        self.mu, self.context = mu, context
        self.agreed = [lane.live.detach().to(lane.message_dtype, copy=True) for lane in context.lanes]

    def on_gradient(self, names: Collection[str]) -> None:
        for field, agreed in fields(self.context.lanes, self.agreed, names):
            p = self.context.parameters[field.name]
            if p.grad is not None:
                p.grad.add_(p.detach() - agreed, alpha=self.mu)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        self.agreed[index(self.context.lanes, lane)].copy_(new)

    def restart(self) -> None:
        super().restart()
        for agreed, lane in zip(self.agreed, self.context.lanes, strict=True):
            agreed.copy_(lane.live)

    def state(self) -> dict[str, Tensor]:
        return numbered(agreed=self.agreed)


class DualProximal(Correction):
    """FedSpeed: adds a proximal term with a dual variable, which makes local steps exact on heterogeneous data.

    Local steps use ``g - d_i + weight (x - x_agreed)``. A contributor then updates ``d_i <- d_i - weight (x - x_agreed)`` and sends
    ``x - d_i / weight`` instead of ``x``. ``d_i`` converges to rank ``i``'s gradient at the optimum.

    Args:
        weight: Weight of the proximal term (``1 / lambda`` in the paper), above 0.
        dual_mean: Ranks over which the dual variables are averaged. ``"all"`` includes ranks that do not contribute, as the
            authors' code does, and needs one more vector. ``"participants"`` averages over the contributors only. This is the
            same if all ranks contribute, but not exact on heterogeneous data with a :class:`~lightning_dopt.topology.Sample`.

    Raises:
        ValueError: an argument out of range, or a plan with an unsupported sync.

    Source: Sun et al., "FedSpeed: Larger Local Interval, Less Communication Round, and Higher Generalization Accuracy",
    arXiv 2302.10429, algorithm 1.
    """

    slots = frozenset({"parameters"})

    def __init__(self, weight: float = 0.1, dual_mean: Literal["participants", "all"] = "all") -> None:
        self.weight = check_float("DualProximal", "weight", weight, 0.0, open_low=True)
        check_choice("DualProximal", "dual_mean", dual_mean, ("participants", "all"))
        self.dual_mean = dual_mean

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        single_delta_sync("DualProximal", plan)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundDualProximal(self.weight, self.dual_mean == "all", context)


class _BoundDualProximal(_BoundProximal):
    """Keeps the scaled dual ``h = d / weight``; messages are ``anchor - x + h``."""

    def __init__(self, weight: float, all_ranks: bool, context: Context) -> None:
        super().__init__(weight, context)
        self.h = zeros(context.lanes)
        self.mean = zeros(context.lanes) if all_ranks else []
        self.needs_own = all_ranks

    def on_gradient(self, names: Collection[str]) -> None:
        for (field, agreed), (_, h) in zip(
            fields(self.context.lanes, self.agreed, names), fields(self.context.lanes, self.h, names), strict=True
        ):
            p = self.context.parameters[field.name]
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            p.grad.add_(p.detach() - agreed - h, alpha=self.mu)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        if self.contributes:
            h = self.h[index(self.context.lanes, lane)].add_(message)
            if not self.mean:
                message.add_(h)

    def on_received(self, slot: str, lane: Lane, own: Tensor | None, result: Tensor) -> None:
        if self.mean:
            mean = self.mean[index(self.context.lanes, lane)].add_(result, alpha=self.share)
            result.add_(mean)

    def state(self) -> dict[str, Tensor]:
        return super().state() | numbered(h=self.h, mean=self.mean)


class ConsensusADMM(Correction):
    """Consensus ADMM that solves the local problems inexactly, by local steps.

    Local steps minimize ``f_i(x) + <z_i, x - w> + rho / 2 |x - w|^2``. Each rank sends ``x + z_i / rho``, ``w`` is the mean
    over all ranks, and ``z_i <- z_i + rho (x - w)`` with the new ``w``. From the first round on the ``z_i`` sum to zero.
    Compression errors do not accumulate, as all ranks decode the same messages: after a round the ``z_i`` sum to the error of
    that round only.

    Args:
        rho: Penalty parameter, above 0; use larger values for more local steps.

    Raises:
        ValueError: ``rho <= 0``, or a plan with an unsupported sync.

    Source: Boyd et al., "Distributed Optimization and Statistical Learning via the Alternating Direction Method of
    Multipliers" (2011), section 7.1. :class:`RobustADMM` is the form for noisy links and sampled clients.
    """

    slots = frozenset({"parameters"})

    def __init__(self, rho: float = 1.0) -> None:
        self.rho = check_float("ConsensusADMM", "rho", rho, 0.0, open_low=True)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        if single_delta_sync("ConsensusADMM", plan).topology.partial:
            raise RefusalError(
                "ConsensusADMM: needs the multipliers of all ranks in each round, use topology=Complete()"
            )

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundADMM(self.rho, context)


class _BoundADMM(_BoundProximal):
    """Keeps the scaled multiplier ``u = z / rho``."""

    def __init__(self, rho: float, context: Context) -> None:
        super().__init__(rho, context)
        self.u = zeros(context.lanes)

    def on_gradient(self, names: Collection[str]) -> None:
        for (field, agreed), (_, u) in zip(
            fields(self.context.lanes, self.agreed, names), fields(self.context.lanes, self.u, names), strict=True
        ):
            p = self.context.parameters[field.name]
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            p.grad.add_(p.detach() - agreed + u, alpha=self.mu)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        message.sub_(self.u[index(self.context.lanes, lane)])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        self.u[index(self.context.lanes, lane)].add_(sent).sub_(new)
        super().on_applied(slot, lane, sent, new, steps)

    def state(self) -> dict[str, Tensor]:
        return super().state() | numbered(u=self.u)
