"""Workers of unequal speed: synchronous DiLoCo against a hub, per update and per virtual second.

``python -m benchmarks.strategies.asynchronous.heterogeneous_speeds`` trains a small byte-level transformer on the Python standard
library with four workers whose steps take 0.58, 0.75, 1.51 and 3.33 virtual seconds (the toy speeds of arXiv 2401.09135), links
taking no time, and prints the loss on held-out text at equal numbers of consumed batches (updates) and at equal virtual times.
``--plot FILE`` draws both. Deterministic on one machine; takes some minutes.

The stored result is ``failures/hub``. With "async DN + DyLU" slow workers take fewer steps, and the hub waits for
those that are about to push, so it learns as much per update as the synchronous method.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass, field

import torch
from torch import Tensor

from benchmarks.compress.budgets import Text, loss
from lightning_dopt import outer
from lightning_dopt.strategies.asynchronous.runtime import Count, HubRule, HubSimulation, LocalSteps, delayed_nesterov
from recipes.llm.model import ByteGPT

SECONDS = [0.58, 0.75, 1.51, 3.33]
N = len(SECONDS)


@dataclass
class Curve:
    """Held-out loss of one method along its run."""

    updates: list[int] = field(default_factory=list)
    """Inner steps that are in the reference, all workers together."""
    seconds: list[float] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    staleness: float = 0.0

    def at(self, axis: str, value: float) -> float:
        """The last loss measured up to ``value`` on an axis; not a number beyond the end of the run."""
        places: list[float] = getattr(self, axis)
        inside = [k for k, place in enumerate(places) if place <= value]
        return self.losses[inside[-1]] if inside and places[-1] >= 0.97 * value else float("nan")


def methods(steps: int, lr: float, async_lr: float, momentum: float) -> dict[str, tuple[HubRule, LocalSteps]]:
    """The methods; ``lr`` is DiLoCo's outer rate, ``async_lr`` that of plain Nesterov on every arrival."""
    equal, dynamic = LocalSteps(steps), LocalSteps(steps, dynamic=True)
    return {
        "synchronous DiLoCo": (HubRule(Count(N, wait=True), outer=outer.Nesterov(lr, momentum)), equal),
        "async Nesterov": (HubRule(outer=outer.Nesterov(async_lr, momentum)), equal),
        "async DN": (delayed_nesterov(N, lr, momentum), equal),
        "async DN + DyLU, no slack": (delayed_nesterov(N, lr, momentum, slack=0.0), dynamic),
        "async DN + DyLU": (delayed_nesterov(N, lr, momentum), dynamic),
    }


def train(text: Text, rule: HubRule, local: LocalSteps, updates: int, every: float, inner_lr: float) -> Curve:
    """Run until ``updates`` inner steps are in the reference; measure every ``every`` virtual seconds."""
    torch.manual_seed(0)
    model = ByteGPT(n_layer=2, n_head=2, n_embd=48, context=64)
    start = {name: p.detach().clone() for name, p in model.named_parameters()}

    def backward(rank: int, weights: dict[str, Tensor], step: int) -> None:
        grads = torch.autograd.grad(loss(model, weights, text.batch(rank, step)), list(weights.values()))
        for p, g in zip(weights.values(), grads, strict=True):
            p.grad = g

    run = HubSimulation(
        rule,
        N,
        lambda rank: start,
        backward,
        lambda ps: torch.optim.AdamW(ps, lr=inner_lr, betas=(0.9, 0.95)),
        local,
        SECONDS,
    )
    curve, held_out, seen = Curve(), text.held_out(), -1
    while sum(run.hub.steps) < updates:
        run.run(every)
        if run.hub.version != seen:
            seen = run.hub.version
            with torch.no_grad():
                curve.losses.append(float(loss(model, run.reference, held_out)))
            curve.updates.append(sum(run.hub.steps))
            curve.seconds.append(run.clock.now)
    ages = run.hub.staleness
    curve.staleness = sum(age * count for age, count in ages.items()) / max(1, ages.total())
    return curve


def table(curves: dict[str, Curve], axis: str, points: list[float], unit: str) -> None:
    """Losses at equal places on one axis."""
    print(f"\nloss after       {'':<8}" + "".join(f"{p:>10.0f}" for p in points) + f"  {unit}")
    for name, curve in curves.items():
        print(f"{name:<25}" + "".join(f"{curve.at(axis, p):>10.3f}" for p in points))


def plot(curves: dict[str, Curve], path: str) -> None:
    """Both tables as curves."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    figure, panels = plt.subplots(1, 2, figsize=(11, 4), sharey=True)
    for axis, label, panel in zip(("updates", "seconds"), ("inner steps", "virtual seconds"), panels, strict=True):
        for name, curve in curves.items():
            panel.plot(getattr(curve, axis), curve.losses, label=name)
        panel.set_xlabel(label)
        panel.grid(alpha=0.3)
    panels[0].set_ylabel("held-out loss (nats per byte)")
    panels[0].legend()
    figure.tight_layout()
    figure.savefig(path)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.strategies.asynchronous.heterogeneous_speeds")
    parser.add_argument("--updates", type=int, default=2000, help="inner steps of all workers together")
    parser.add_argument("--steps", type=int, default=20, help="inner steps of the fastest worker's phase (H)")
    parser.add_argument("--lr", type=float, default=0.7, help="outer rate of DiLoCo and DN")
    parser.add_argument("--async-lr", type=float, default=0.7, help="outer rate of plain asynchronous Nesterov")
    parser.add_argument("--momentum", type=float, default=0.9, help="outer momentum")
    parser.add_argument("--inner-lr", type=float, default=2e-3)
    parser.add_argument("--only", default="", help="run methods whose name contains this")
    parser.add_argument("--plot", default="", metavar="FILE")
    given = parser.parse_args(arguments)
    text = Text()
    curves = {}
    for name, (rule, local) in methods(given.steps, given.lr, given.async_lr, given.momentum).items():
        if given.only in name:
            curves[name] = train(text, rule, local, given.updates, given.steps * SECONDS[0] / 2, given.inner_lr)
            end, age = curves[name].seconds[-1], curves[name].staleness
            print(
                f"{name:<25}{sum(curves[name].updates[-1:]):>6} steps in {end:>6.0f} s, staleness {age:.2f}", flush=True
            )
    table(curves, "updates", [given.updates * k / 5 for k in range(1, 6)], "inner steps")
    shortest = min(curve.seconds[-1] for curve in curves.values())
    table(curves, "seconds", [shortest * k / 5 for k in range(1, 6)], "virtual seconds")
    if given.plot:
        plot(curves, given.plot)


if __name__ == "__main__":
    main()
