"""The Trainer's ``gradient_clip_val`` under methods that turn gradients into steps before the Trainer would clip them."""

from __future__ import annotations

from typing import Any

from lightning_dopt.corrections import ClipLocal
from lightning_dopt.lightning import is_overridden
from lightning_dopt.plan import Plan


def largest_norm(trainer: Any) -> float | None:
    """Return the norm that the Trainer would clip gradients to, unless it clips in another way."""
    if not trainer.gradient_clip_val or trainer.gradient_clip_algorithm == "value":
        return None
    if is_overridden("configure_gradient_clipping", trainer.lightning_module):
        return None
    return float(trainer.gradient_clip_val)


def with_clip(plan: Plan, norm: float | None) -> Plan:
    """Give such a plan a largest norm as its option ``clip``, unless it has one."""
    wanted = _wanted(plan, norm)
    if wanted is None or any(isinstance(correction, ClipLocal) for correction in plan.corrections):
        return plan
    return plan._with(corrections=[wanted, *plan.corrections])


def clips_for(trainer: Any, plan: Plan) -> bool:
    """Return whether the plan does what the Trainer's option asks for, so that the Trainer must not clip again."""
    return _wanted(plan, largest_norm(trainer)) in plan.corrections


def _wanted(plan: Plan, norm: float | None) -> ClipLocal | None:
    if norm is None or not any(correction.directs for correction in plan.corrections):
        return None
    return ClipLocal(norm)
