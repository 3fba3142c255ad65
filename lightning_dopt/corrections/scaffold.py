"""SCAFFOLD with one message per round, also compressed (SCALLION, SCAFCOM)."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.compress.base import Compressor
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import gradients, index, numbered, zeros
from lightning_dopt.corrections.rounds import BoundParticipant, check_no_moments
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane
from lightning_dopt.sync.apply import Blocking

_ADVICE = "Scaffold: computes gradients from changes of the weights; use SGD without momentum, or plans.scaffold(option='mean')"


class Scaffold(Correction):
    """SCAFFOLD with one message: local steps with ``g - c_i + c``; ``c_i`` estimates this rank's gradient, ``c`` is the mean.

    After a round of ``K`` steps from the anchor ``x`` to ``y``, the mean gradient of the rank is ``s = (x - y) / (sum of the K
    learning rates) + c_i - c``. With ``v <- (1 - beta) v + beta s`` the rank sends one message, ``d = C(alpha (v - c_i))``.
    Then ``c_i <- c_i + d``, ``c <- c + mean d``, and the outer optimizer gets the change ``-(sum of the K learning rates) c``
    of the anchor. As ``c_i`` approaches the gradient, the messages and their compression errors go to zero. The method is
    therefore exact on heterogeneous data at a constant learning rate.

    * ``alpha = beta = 1`` with an exact codec: SCAFFOLD (option II) with all ranks. One message is enough, as both messages of
      SCAFFOLD follow from ``x - y``.
    * An unbiased compressor and ``alpha`` about ``1 / (1 + omega)``: SCALLION.
    * A contractive compressor and ``beta < 1``, which averages the noise of mini-batches: SCAFCOM.

    It needs SGD without momentum, as the change of the weights must be a sum of gradients. Keeps two vectors, and a third with
    ``beta < 1``.

    Args:
        alpha: Step size of the control variates, in (0, 1].
        beta: Weight of the new gradient in its running mean ``v``, in (0, 1].

    Raises:
        ValueError: a number out of range; an inner optimizer that has momentum or is adaptive (raised at the start under
            Lightning, or else in the first round); a plan without exactly one sync of the parameters by ``delta`` over the
            complete graph, with a compressor of flat vectors and no memory.

    Source: Karimireddy et al., "SCAFFOLD", arXiv 1910.06378, algorithm 1; Huang, Li, Li, "Stochastic Controlled Averaging
    for Federated Learning with Communication Compression" (SCALLION, SCAFCOM), arXiv 2308.08165.
    """

    slots = frozenset({"parameters"})
    remembers = True

    def __init__(self, alpha: float = 1.0, beta: float = 1.0) -> None:
        self.alpha = check_float("Scaffold", "alpha", alpha, 0.0, 1.0, open_low=True)
        self.beta = check_float("Scaffold", "beta", beta, 0.0, 1.0, open_low=True)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        syncs = [sync for sync in plan if sync.what.slot in ("parameters", "gradients")]
        if len(syncs) != 1 or syncs[0].what.slot != "parameters" or syncs[0].signal != "delta":
            raise RefusalError(f"Scaffold: needs one sync, of the parameters with signal='delta', not {syncs!r}")
        codec = syncs[0].codec
        if not isinstance(codec, Compressor) or codec.layerwise:
            raise RefusalError(
                f"Sync(codec={codec!r}): Scaffold needs a compressor of one flat vector without a memory, such as TopK(0.1)"
            )
        if syncs[0].apply != Blocking() or not syncs[0].combine.linear:
            raise RefusalError(f"Sync(apply={syncs[0].apply!r}): Scaffold needs Blocking() and combine=Mixing()")

    def suits(self, momentum: bool, adaptive: bool) -> str | None:
        """See :meth:`Correction.suits`."""
        return _ADVICE if momentum or adaptive else None

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundScaffold(self.alpha, self.beta, context)


class _BoundScaffold(BoundParticipant):
    slots = Scaffold.slots
    needs_own = True
    restarts = True

    def __init__(self, alpha: float, beta: float, context: Context) -> None:
        self.alpha, self.beta, self.context = alpha, beta, context
        self.own, self.mean = zeros(context.lanes), zeros(context.lanes)
        self.learnt = zeros(context.lanes) if beta < 1 else []
        self.rates = torch.zeros(len(context.parameters), dtype=torch.float64)
        self._place = {name: k for k, name in enumerate(context.parameters)}

    def on_gradient(self, names: Collection[str]) -> None:
        for gradient, own in gradients(self.context, self.own, names):
            gradient.sub_(own)
        for gradient, mean in gradients(self.context, self.mean, names):
            gradient.add_(mean)

    def on_stepped(self) -> None:
        for name, k in self._place.items():
            self.rates[k] += self.context.lr(name)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        if not self.contributes:
            return
        check_no_moments(self.context, lane.fields[0].name, _ADVICE)
        k = index(self.context.lanes, lane)
        for field, part, mean in zip(lane.fields, lane.views(message), lane.views(self.mean[k]), strict=True):
            rate = float(self.rates[self._place[field.name]])
            if rate > 0:
                part.mul_(1.0 / rate).sub_(mean)
            else:  # with a learning rate of zero there is no new information
                part.zero_()
        if self.learnt:
            v = self.learnt[k].mul_(1.0 - self.beta).add_(message.add_(self.own[k]), alpha=self.beta)
            torch.sub(v, self.own[k], out=message)
        message.mul_(self.alpha)

    def on_received(self, slot: str, lane: Lane, own: Tensor | None, result: Tensor) -> None:
        k = index(self.context.lanes, lane)
        if own is not None:
            self.own[k].add_(own)
        for field, part, mean in zip(lane.fields, lane.views(result), lane.views(self.mean[k]), strict=True):
            change = self.share * part
            part.add_(mean)
            mean.add_(change)
            place = self._place[field.name]
            part.mul_(float(self.rates[place]))
            self.rates[place] = 0.0

    def state(self) -> dict[str, Tensor]:
        return numbered(own=self.own, mean=self.mean, learnt=self.learnt) | {"rates": self.rates}
