"""A description of what ``slow_link`` does without options. Stored losses hold as long as it stays the same."""

from __future__ import annotations

import inspect
import math
from typing import Any

import torch

import lightning_dopt as dopt
from lightning_dopt.engine.simulate import Replica
from lightning_dopt.outer import newton_schulz
from lightning_dopt.sync import ladder, short_rounds
from lightning_dopt.sync.ladder import Rung

Fingerprint = dict[str, Any]
SHAPES = {"layer": (48, 32), "lora_A": (8, 128), "bias": (1024,)}
STEPS = 160
TOLERANCE = 0.005
"""Distances may differ by this share, since processors round differently."""
CASES: dict[str, dict[str, Any]] = {
    "short rounds": {"rung": Rung(2, 4)},
    "long rounds in one bit": {"rung": Rung(8, 1)},
    "SGD": {"rung": Rung(2, 4), "optimizer": torch.optim.SGD},
    "four ranks": {"rung": Rung(2, 4), "ranks": 4},
    "different data": {"rung": Rung(2, 4), "difference": 3.0},
    "a table": {"rung": Rung(2, 4), "ranks": 4, "roles": {"layer": "table"}},
    "a fine-tune": {"rung": Rung(2, 4), "is_fine_tune": True},
    "a fine-tune in long rounds": {"rung": Rung(8, 4), "is_fine_tune": True},
}


def distances(
    rung: Rung,
    optimizer: Any = torch.optim.Adam,
    ranks: int = 2,
    difference: float = 0.0,
    roles: Any = None,
    is_fine_tune: bool = False,
) -> dict[str, float]:
    """Return how far each tensor moves. The gradients do not depend on the weights, so rounding errors do not grow.

    A fine-tune has a small rate and one leading direction, so that the share which is orthogonalized shows in the distance.
    """
    generator = torch.Generator().manual_seed(0)

    def draw() -> Replica:
        return {name: torch.rand(shape, generator=generator) - 0.5 for name, shape in SHAPES.items()}

    start, common = draw(), draw()
    own = [draw() for _ in range(ranks)]
    lr = 1e-4 if is_fine_tune else 1e-3
    if is_fine_tune:
        common["layer"] = common["layer"][:, :1].sign() * common["layer"][:1].sign()

    def backward(rank: int, replica: Replica, step: int) -> None:
        for name, noise in draw().items():
            replica[name].grad = common[name] + difference * own[rank][name] + 2 * noise

    plan = dopt.plans.slow_link(**rung.options, outer=dopt.outer.BoundedNesterov(roles=roles))
    run = dopt.Simulation(plan, ranks, lambda _: start, backward, lambda weights: optimizer(weights, lr=lr))
    run.run(STEPS).finish()
    return {name: float((run.stacked(name).mean(0) - start[name]).norm()) for name in SHAPES}


def take() -> Fingerprint:
    """Return the constants of the default, and the results of a few tiny runs, which also show changes of its code."""
    rule = dopt.plans.slow_link().syncs[0].outer
    found: Fingerprint = {"rule": type(rule).__name__}
    for name in inspect.signature(type(rule)).parameters:
        found[name] = repr(getattr(rule, name))
    for name in ("FRAGMENTS", "INTERVALS", "BITS", "WAITING", "ENCODING", "LONGEST_FOR_DEVICE"):
        found[name] = repr(getattr(ladder, name))
    for name in ("SAVED_STEPS", "FEWEST_REPLICAS"):
        found[name] = repr(getattr(short_rounds, name))
    found["BLOCK"] = repr(newton_schulz.BLOCK)
    for case, options in CASES.items():
        for name, distance in distances(**options).items():
            found[f"{case}, {name}"] = round(distance, 4)
    return found


def differences(stored: Fingerprint, present: Fingerprint) -> list[str]:
    """Return the names of the entries that differ."""
    return [name for name in stored | present if not _same(stored.get(name), present.get(name))]


def _same(stored: object, present: object) -> bool:
    if isinstance(stored, float) and isinstance(present, float):
        return math.isclose(stored, present, rel_tol=TOLERANCE)
    return stored == present
