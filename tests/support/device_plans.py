"""The plans and world sizes of the tests of devices."""

from __future__ import annotations

import contextlib
from inspect import signature

import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.strategies.base.checks import refuse_optimizers
from tests.support.published_plans import MADE
from tests.support.zoo import PLANS

OPTIMIZERS = [
    lambda weights: torch.optim.AdamW(weights, lr=1e-2, eps=1e-4, foreach=False, fused=False),
    lambda weights: torch.optim.SGD(weights, lr=1e-2, momentum=0.9, foreach=False),
    lambda weights: torch.optim.SGD(weights, lr=1e-2, foreach=False),
]
MORE = {
    "buckets": dopt.Plan([dopt.Sync(what=dopt.Gradients(bucket_mb=0.002), codec=dopt.ErrorFeedback(dopt.Int8()))]),
    "clipped": dopt.Plan([dopt.Sync(combine=dopt.Clipped())]),
}
PARTS = {name: plan for name, plan in PLANS.items() if name not in plans.__all__} | MORE


def plan_of(name):
    """A combination of components, or a published method with short rounds."""
    if name in PARTS:
        return PARTS[name]
    options = {"sync_every": 2, "overlap": 1, "fragments": 2}
    if MADE[name] is getattr(plans, name, None):
        return MADE[name](**{key: value for key, value in options.items() if key in signature(MADE[name]).parameters})
    return MADE[name]()


def world_size(plan):
    for n in (2, 3):
        with contextlib.suppress(ValueError):
            plan.check(n)
            return n
    return 4


def accepted(plan):
    """An optimizer that the plan can work with."""
    for make in OPTIMIZERS[any(s.what.slot == "optimizer" and s.what.key == "momentum_buffer" for s in plan) :]:
        with contextlib.suppress(ValueError):
            refuse_optimizers(plan, [make([torch.zeros(1)])])
            return make
    raise AssertionError(plan)
