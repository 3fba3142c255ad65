"""ADMM for noisy links and sampled clients: messages hold models only, and no multipliers."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_flag, check_float
from lightning_dopt._utils.random import key
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import fields, gradients, index, numbered, zeros
from lightning_dopt.corrections.rounds import BoundParticipant, single_delta_sync
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class RobustADMM(Correction):
    """Consensus ADMM with one vector in each direction, for noisy links and sampled clients (RERCE-Fed).

    A client keeps its model ``x_old``. It starts a round there, and minimizes ``f(x) - <y, x> + rho / 2 |x - s|^2`` with the
    vector ``s`` from the server. Then ``y <- y + rho (s - x)``, which is ``f'(x)`` after an exact solution. For least squares
    that is the paper's ``x <- x + rho (H + rho I)^-1 (s - x)``; other losses and inexact solutions are our extension.

    * Plain form: contributors send ``x``, and ``s`` is twice their mean minus the mean of the round before. Other clients discard
      their steps.
    * Continual form: all clients keep their steps, with the ``s`` of the last round to which they contributed. Contributors send
      ``2 x - x_old``, and ``s`` is the mean of the latest messages of all clients.

    Between rounds the weights are the server's: the mean of the contributors, or ``s`` in the continual form. With all clients and
    exact links both forms are exact. With sampled clients a bias remains, which is small if the curvature is far above ``rho``.

    Args:
        rho: Penalty parameter, above 0.
        continual: Use the continual form.
        downlink: Compressor that ``s`` passes on its way to each client, such as ``GaussianNoise(0.01)``. It models that link, and
            sends no bytes. The codec of the sync is the uplink.

    Raises:
        ValueError: an argument out of range, or a plan with an unsupported sync.

    Source: Lari et al., "Noise-Robust and Resource-Efficient ADMM-based Federated Learning", arXiv 2409.13451, by the recursions
    of the first author's scripts.
    """

    slots = frozenset({"parameters"})

    def __init__(self, rho: float = 1.0, continual: bool = False, downlink: Compressor | None = None) -> None:
        self.rho = check_float("RobustADMM", "rho", rho, 0.0, open_low=True)
        self.continual = check_flag("RobustADMM", "continual", continual)
        if downlink is not None and (not isinstance(downlink, Compressor) or downlink.layerwise or downlink.adaptive):
            raise RefusalError(
                f"RobustADMM(downlink={downlink!r}): must be a compressor of one flat vector, such as GaussianNoise(0.01)"
            )
        self.downlink = downlink

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        sync = single_delta_sync("RobustADMM", plan)
        if sync.outer is not None or as_compressor(sync.codec)[1] is not None:
            raise RefusalError("RobustADMM: needs a sync without an outer optimizer, and a codec without a memory")
        if getattr(sync.what, "match", "*") != "*":
            raise RefusalError(f"RobustADMM: needs a sync of all parameters, got {sync.what!r}")

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundRobustADMM(self, context)


class _BoundRobustADMM(BoundParticipant):
    slots = RobustADMM.slots
    temporaries = 2

    def __init__(self, options: RobustADMM, context: Context) -> None:
        self.options, self.context = options, context
        self.needs_own = self.looks_ahead = options.continual
        self.own, self.target, self.last = self._copy(), self._copy(), self._copy()
        """``x_old``; ``s`` as received; the server's last mean, or in the continual form its copy of this rank's message."""
        self.dual = zeros(context.lanes)
        """``y / rho``."""
        self.rounds = torch.zeros(len(context.lanes), dtype=torch.int64)
        self.begins = torch.zeros(1, dtype=torch.bool)
        """Whether the next step is the first of a round."""
        # In the continual form the server would need a new message of each client.
        self.restarts = not options.continual

    def restart(self) -> None:
        super().restart()
        self.own, self.target, self.last = self._copy(), self._copy(), self._copy()

    def _copy(self) -> list[Tensor]:
        return [lane.live.detach().to(lane.message_dtype, copy=True) for lane in self.context.lanes]

    def on_begin(self, due: Collection[str]) -> None:
        if self.begins:
            self.begins.fill_(False)
            for lane, own in zip(self.context.lanes, self.own, strict=True):
                lane.live.copy_(own)

    def on_gradient(self, names: Collection[str]) -> None:
        lanes = self.context.lanes
        weights, targets = fields(lanes, [lane.live for lane in lanes], names), fields(lanes, self.target, names)
        for (gradient, dual), (_, x), (_, target) in zip(
            gradients(self.context, self.dual, names), weights, targets, strict=True
        ):
            gradient.add_(x - target - dual, alpha=self.options.rho)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        k = index(self.context.lanes, lane)
        if self.options.continual:  # the change of this rank's entry in the server's mean
            torch.add(self.last[k], self.own[k], out=message).sub_(lane.live, alpha=2.0)

    def on_received(self, slot: str, lane: Lane, own: Tensor | None, result: Tensor) -> None:
        if own is not None:
            self.last[index(self.context.lanes, lane)].sub_(own)
        result.mul_(self.share)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        k, continual, downlink = index(self.context.lanes, lane), self.options.continual, self.options.downlink
        if self.contributes or continual:
            self.dual[k].add_(self.target[k]).sub_(sent)
            self.own[k].copy_(sent)
        broadcast = new
        if not continual:
            broadcast = 2.0 * new - self.last[k]
            self.last[k].copy_(new)
        if self.contributes_next or not continual:
            seed = key(int(self.rounds[k]), k, self.context.rank)
            self.target[k].copy_(broadcast if downlink is None else downlink.roundtrip(broadcast, seed))
        self.rounds[k] += 1
        self.begins.fill_(True)

    def state(self) -> dict[str, Tensor]:
        kept = numbered(own=self.own, target=self.target, last=self.last, dual=self.dual)
        return kept | {"rounds": self.rounds, "begins": self.begins}
