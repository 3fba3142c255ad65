"""SCAFFOLD with two messages per round: control variates that remove the client drift of local steps."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import fields, gradients, index, numbered, zeros
from lightning_dopt.corrections.rounds import BoundParticipant, check_no_moments, single_delta_sync
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane

Option = Literal["I", "II", "mean"]


_ADVICE = "ControlVariate(option='II'): use option='mean', or SGD without momentum"


class ControlVariate(Correction):
    """SCAFFOLD: local steps with ``g - c_i + c``, where ``c_i`` estimates rank ``i``'s gradient and ``c`` the mean gradient.

    After a round each contributor computes a new ``c_i`` and sends its change as a second message, in the slot ``"tracker"``. Then
    ``c <- c + share * mean_S (c_i+ - c_i)``. So ``c`` stays the mean of all ``c_i`` for any set of contributors, up to the error of
    a lossy codec. With full gradients, any number of local steps converges to the optimum.

    Args:
        option: How the new ``c_i`` is computed. ``"II"``: from the change of the weights, ``c_i - c + (anchor - x) / (sum of
            learning rates)``, for SGD without momentum. ``"I"``: the gradient at the anchor, taken from the round's first step
            (the paper uses a pass over all data of the client). ``"mean"``: the mean of the round's gradients; this equals
            ``"II"`` for SGD at a constant learning rate, and works with any inner optimizer. The last two need one more vector.

    Raises:
        ValueError: an unknown option; a plan with unsupported syncs; ``"II"`` with an inner optimizer that has momentum or is
            adaptive (raised at the start under Lightning, or else in the first round).

    Source: Karimireddy et al., "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", arXiv 1910.06378,
    algorithm 1.
    """

    slots = frozenset({"parameters", "tracker"})

    def __init__(self, option: Option = "II") -> None:
        check_choice("ControlVariate", "option", option, ("I", "II", "mean"))
        self.option = option

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        mixing = single_delta_sync("ControlVariate", plan)
        trackers = [s for s in plan if s.what.slot == "tracker"]
        same = len(trackers) == 1 and (trackers[0].when, trackers[0].topology) == (mixing.when, mixing.topology)
        if not same or plan.syncs.index(trackers[0]) < plan.syncs.index(mixing):
            raise RefusalError(
                "ControlVariate: needs one sync of what='tracker' with the same when and topology, after that of the parameters"
            )

    def suits(self, momentum: bool, adaptive: bool) -> str | None:
        """See :meth:`Correction.suits`."""
        return _ADVICE if self.option == "II" and (momentum or adaptive) else None

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundControlVariate(self.option, context)


class _BoundControlVariate(BoundParticipant):
    """Keeps ``c_i`` and ``c``, and replaces each gradient ``g`` by ``g - c_i + c``."""

    slots = frozenset({"parameters", "tracker"})
    restarts = True

    def __init__(self, option: Option, context: Context) -> None:
        self.option, self.context = option, context
        self.own, self.common = zeros(context.lanes), zeros(context.lanes)
        self._names = [f.name for lane in context.lanes for f in lane.fields]
        self.rates = torch.zeros(len(self._names), dtype=torch.float64)
        """Sum of the learning rates in the current round, for each parameter."""
        self.seen = zeros(context.lanes) if option != "II" else []
        self.steps = torch.zeros(1, dtype=torch.int64)
        self.messages: list[Lane] = []

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        if slot == "tracker":
            self.messages = lanes

    def on_gradient(self, names: Collection[str]) -> None:
        if self.seen and (self.option == "mean" or int(self.steps) == 0):
            for gradient, seen in gradients(self.context, self.seen, names):
                seen.add_(gradient)
        commons = fields(self.context.lanes, self.common, names)
        for (gradient, own), (_, common) in zip(gradients(self.context, self.own, names), commons, strict=True):
            gradient.sub_(own).add_(common)

    def on_stepped(self) -> None:
        self.rates += torch.tensor([self.context.lr(name) for name in self._names], dtype=torch.float64)
        self.steps += 1

    def _rates_of(self, lane: Lane) -> Tensor:
        k = index(self.context.lanes, lane)
        start = sum(len(other.fields) for other in self.context.lanes[:k])
        return self.rates[start : start + len(lane.fields)]

    def _per_rate(self, lane: Lane, change: Tensor) -> Tensor:
        """Divide ``change`` in place by the summed learning rates, which gives the mean gradient; zero where they are zero."""
        for part, rate in zip(lane.views(change), self._rates_of(lane).tolist(), strict=True):
            part.mul_(1.0 / rate if rate > 0 else 0.0)
        return change

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        if slot != "parameters" or not self.contributes:
            return
        k = index(self.context.lanes, lane)
        change = self.messages[index(self.messages, lane)].live
        if self.option == "II":
            check_no_moments(self.context, self._names[0], _ADVICE)
            self._per_rate(lane, change.copy_(message)).sub_(self.common[k])
        else:
            count = max(1, int(self.steps)) if self.option == "mean" else 1
            torch.div(self.seen[k], count, out=change).sub_(self.own[k])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        k = index(self.context.lanes, lane)
        if slot == "parameters":
            self._rates_of(lane).zero_()
            return
        self.common[k].add_(new, alpha=self.share)
        if self.contributes:
            self.own[k].add_(sent)
        if self.seen:
            self.seen[k].zero_()
        self.steps.zero_()

    def state(self) -> dict[str, Tensor]:
        kept = numbered(own=self.own, common=self.common) | {"rates": self.rates}
        return kept | numbered(seen=self.seen) | {"steps": self.steps}
