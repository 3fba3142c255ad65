"""The doubled default learning rate that runs of 0.1.0 had under ``slow_link``, and keep when they continue.

A checkpoint restores the learning rate by itself, apart from the two cases here.
"""

from __future__ import annotations

from lightning_dopt.lightning import Trainer
from lightning_dopt.strategies import PlannedStrategy
from lightning_dopt.strategies.link import link_of


def rate_factor(trainer: Trainer) -> float:
    """Return 2 for a site that joins such a run, else 1."""
    link = link_of(trainer)
    if link is not None and link.began_earlier:
        return 2.0
    return 1.0


def planned_factor(trainer: Trainer) -> float:
    """Return 2 if ``strategy="planned"`` has resumed such a run, where the factor was part of the schedule; else 1."""
    strategy = trainer.strategy
    if not isinstance(strategy, PlannedStrategy) or strategy.method != "slow_link" or strategy.engine is None:
        return 1.0
    if any(sync.isotropic for sync in strategy.engine.plan):
        return 1.0
    return 2.0
