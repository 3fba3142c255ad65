"""Training on a cheap proxy of the loss, corrected by a few gradients of the true loss."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from torch import Tensor

from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import gradients, index, zeros
from lightning_dopt.corrections.two_gradients import check_first, check_reference, publish_gradients
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class ProxyGradient(Correction):
    """Shifts the gradients ``g`` of a proxy loss to those of the true loss: the optimizer sees ``g - g(a) + G(a)``.

    ``a`` are the weights at the last sync of ``what="reference"``. That step takes two passes on one batch. The first gives this
    rank's part of ``G(a)``, which the sync averages; the second gives ``g(a)``.

    With an unchanged module the proxy is the loss on this rank's data, and the true loss is the mean over all ranks. A module with
    two losses asks :meth:`true_loss_due` in its ``training_step``. The noise of that one batch stays in all steps until the next
    sync, so use large batches.

    Raises:
        ValueError: a plan without such a sync at step 1, or a place behind other corrections; when training starts, manual
            optimization, accumulated gradients or loss scaling.

    Source: Woodworth, Mishchenko, Bach, "Two Losses Are Better Than One: Faster Optimization Using a Cheaper Proxy", ICML 2023.
    """

    slots = frozenset({"reference"})
    second_pass = True

    @staticmethod
    def true_loss_due(engine: Any) -> bool:
        """Return whether the current pass must compute the true loss. It is always due in a plan without this correction.

        Args:
            engine: The engine of this rank, ``trainer.strategy.engine``.
        """
        return all(c.first_pass for c in engine.corrections if isinstance(c, _BoundProxyGradient))

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        check_first(self, plan)
        syncs = [s for s in plan if s.what.slot == "reference"]
        if len(syncs) != 1 or not syncs[0].when.due(1):
            raise RefusalError(
                "ProxyGradient: needs one sync of what='reference' that is due at step 1; use plans.proxy_prox()"
            )

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        check_reference(self, plan, n)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundProxyGradient(context)


class _BoundProxyGradient(BoundCorrection):
    slots = ProxyGradient.slots
    passes = 2
    compares_passes = True
    restarts = True

    def __init__(self, context: Context) -> None:
        self.context = context
        self.shift = zeros(context.lanes)
        self.true: list[Tensor] = []  # G(a), written by the sync
        self.first_pass = False

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        self.true = [lanes[index(lanes, lane)].live for lane in self.context.lanes]

    def on_begin(self, due: Collection[str]) -> None:
        self.first_pass = "reference" in due
        self.passes = 2 if self.first_pass else 1

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        publish_gradients(self.context, lane, message)

    def perturb(self, names: Collection[str]) -> None:
        if len(names) != len(self.context.parameters):
            raise RefusalError("ProxyGradient: one optimizer must step all parameters")
        self.first_pass = False

    def on_gradient(self, names: Collection[str]) -> None:
        if self.passes == 2:
            for shift, true in zip(self.shift, self.true, strict=True):
                shift.copy_(true)
            for gradient, shift in gradients(self.context, self.shift, names):
                shift.sub_(gradient)
        for gradient, shift in gradients(self.context, self.shift, names):
            gradient.add_(shift)

    def state(self) -> dict[str, Tensor]:
        return {f"shift{k}": t for k, t in enumerate(self.shift)}
