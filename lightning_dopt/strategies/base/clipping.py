"""The Trainer's ``gradient_clip_val`` under methods that turn gradients into steps before the Trainer would clip them."""

from __future__ import annotations

from typing import Any

from lightning_dopt.corrections import ClipLocal
from lightning_dopt.lightning import is_overridden
from lightning_dopt.plan import Plan


def with_clipping_of(trainer: Any, plan: Plan) -> Plan:
    """Give such a plan the Trainer's largest norm as its option ``clip``, unless it has one."""
    wanted = _wanted(trainer, plan)
    if wanted is None or any(isinstance(correction, ClipLocal) for correction in plan.corrections):
        return plan
    return plan._with(corrections=[wanted, *plan.corrections])


def clips_for(trainer: Any, plan: Plan) -> bool:
    """Return whether the plan does what the Trainer's option asks for, so that the Trainer must not clip again."""
    return _wanted(trainer, plan) in plan.corrections


def _wanted(trainer: Any, plan: Plan) -> ClipLocal | None:
    if not trainer.gradient_clip_val or not any(correction.directs for correction in plan.corrections):
        return None
    is_custom = is_overridden("configure_gradient_clipping", trainer.lightning_module)
    if is_custom or trainer.gradient_clip_algorithm == "value":
        return None
    return ClipLocal(trainer.gradient_clip_val)
