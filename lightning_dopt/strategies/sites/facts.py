"""The learning rates of a site, which all sites of a run should have in common."""

from __future__ import annotations

from lightning_dopt.lightning import Trainer


def learning_rates(trainer: Trainer) -> list[float]:
    """Return the distinct learning rates of the optimizers, before any schedule."""
    rates = (group.get("initial_lr", group.get("lr")) for o in trainer.optimizers for group in o.param_groups)
    return sorted({float(f"{float(rate):.6g}") for rate in rates if rate is not None})
