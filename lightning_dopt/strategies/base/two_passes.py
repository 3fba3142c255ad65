"""Optimizer steps with gradients at a second point: a second forward and backward pass on the same batch."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch import nn

from lightning_dopt._utils.patch import ignore, kept_buffers, patched
from lightning_dopt._utils.random import random_state, set_random_state
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, Trainer


def check_two_passes(engine: Engine, module: LightningModule, trainer: Trainer) -> None:
    """Refuse options that do not allow a second pass.

    Raises:
        ValueError: manual optimization or accumulated gradients, with corrections that need a second pass; loss scaling, if
            they send or keep gradients of the first.
    """
    pairs = zip(engine.plan.corrections, engine.corrections, strict=True)
    name = next((type(c).__name__ for c, bound in pairs if bound.passes == 2), None)
    if name is None:
        return
    if not module.automatic_optimization:
        raise RefusalError(f"{name}: the second pass repeats training_step, which needs automatic optimization")
    if trainer.accumulate_grad_batches != 1:
        raise RefusalError(
            f"Trainer(accumulate_grad_batches={trainer.accumulate_grad_batches}): {name} takes both passes on one batch, use 1"
        )
    if getattr(trainer.precision_plugin, "scaler", None) is None:
        return
    if engine.between:
        raise RefusalError(f"Trainer(precision='16-mixed'): {name} sends unscaled gradients, use 'bf16-mixed'")
    if any(bound.compares_passes for bound in engine.corrections):
        raise RefusalError(
            f"Trainer(precision='16-mixed'): {name} needs gradients without a loss scale, use 'bf16-mixed'"
        )


def first_pass(engine: Engine, closure: Callable[[], Any]) -> Any:
    """Run the closure. If a second pass is to be compared with this one, let it draw the same random numbers."""
    if not any(bound.compares_passes for bound in engine.corrections):
        return closure()
    device = engine.flat.lanes[0].live.device
    before = random_state(device)
    out = closure()
    if engine.passes == 2:
        set_random_state(before, device)
    return out


def second_pass(engine: Engine, closure: Callable[[], Any], module: nn.Module, group: int) -> None:
    """Replace the gradients by those at the perturbed point, with the buffers and logged values of the first pass."""
    engine.run(engine.perturb(group))
    with kept_buffers(module), muted(module):
        closure()


def muted(module: nn.Module) -> AbstractContextManager[None]:
    """Within the block, the module logs nothing."""
    return patched(module, log=ignore, log_dict=ignore)
