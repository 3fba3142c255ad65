"""SCAFFOLD with two messages per round: control variates that remove the client drift of local steps."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import fields, gradients, index, zeros
from lightning_dopt.corrections.rounds import RoundCorrection, single_delta_sync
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


class Controlled(RoundCorrection):
    """Keeps ``c_i`` and ``c`` and corrects every gradient with them.

    Args:
        context: The replica.
    """

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.own, self.common = zeros(context.lanes), zeros(context.lanes)

    def on_gradient(self, names: Collection[str]) -> None:
        """Replace the gradient ``g`` by ``g - c_i + c``."""
        commons = fields(self.context.lanes, self.common, names)
        for (gradient, own), (_, common) in zip(gradients(self.context, self.own, names), commons, strict=True):
            gradient.sub_(own).add_(common)

    def state(self) -> dict[str, Tensor]:
        """See :class:`BoundCorrection`."""
        kept = {f"own{k}": t for k, t in enumerate(self.own)} | {f"common{k}": t for k, t in enumerate(self.common)}
        return kept | {"rates": self.rates}


class _BoundControlVariate(Controlled):
    slots = frozenset({"parameters", "tracker"})
    restarts = True

    def __init__(self, option: Option, context: Context) -> None:
        super().__init__(context)
        self.option = option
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
        super().on_gradient(names)

    def on_stepped(self) -> None:
        super().on_stepped()
        self.steps += 1

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        if slot != "parameters" or not self.contributes:
            return
        k = index(self.context.lanes, lane)
        change = self.messages[index(self.messages, lane)].live
        if self.option == "II":
            self.check_no_moments(_ADVICE)
            self.per_rate(lane, change.copy_(message)).sub_(self.common[k])
        else:
            count = max(1, int(self.steps)) if self.option == "mean" else 1
            torch.div(self.seen[k], count, out=change).sub_(self.own[k])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        k = index(self.context.lanes, lane)
        if slot == "parameters":
            self.end_round(lane)
            return
        self.common[k].add_(new, alpha=self.share)
        if self.contributes:
            self.own[k].add_(sent)
        if self.seen:
            self.seen[k].zero_()
        self.steps.zero_()

    def state(self) -> dict[str, Tensor]:
        return super().state() | {f"seen{k}": t for k, t in enumerate(self.seen)} | {"steps": self.steps}
