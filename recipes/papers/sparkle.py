"""``dopt recipes run sparkle``: SPARKLE's corrections beside D-SOBA and centralized training, as the ranks' data differ more.

Ranks on a ring solve a quadratic bilevel problem with noisy gradients and falling learning rates. The transient phase ends when
the error stays below 1.5 times that of centralized SOBA. All methods mix with the same matrix, (I + W) / 2.

A second table has the steps to a fixed error on very different data, at two levels of noise and with tuned learning rates. It
also tries faster matrices. Source: arXiv 2411.14166.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping, Sequence
from functools import partial

from torch import Tensor

from lightning_dopt.comparison import Sweep, spread, sweep
from lightning_dopt.topology import Complete, Ring

from . import figures
from .bilevel import claims, quadratics

_RULES: dict[str, quadratics.Method] = {"tracking": "gt", "EXTRA": "extra", "exact diffusion": "ed"}
_TARGETS = {0.3: 5e-3, 0.03: 1e-4}
"""The error to reach, by the level of noise."""
_SCALES = (0.18, 0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8)
"""Factors on the learning rates of all levels."""


def _transient_phases(args: argparse.Namespace) -> None:
    problem = quadratics.Quadratics(args.ranks, list(claims.DATA.values()), args.seeds)
    ring = quadratics.lazy(Ring().matrix(args.ranks).double())
    methods: dict[str, tuple[quadratics.Method, Tensor]] = {
        **{f"SPARKLE, {name}": (rule, ring) for name, rule in _RULES.items()},
        "D-SOBA": ("dsgd", ring),
        claims.CENTRALIZED: ("dsgd", Complete().matrix(args.ranks).double()),
    }
    constant = quadratics.CONSTANT * args.ranks
    curves = {}
    for name, (rule, W) in methods.items():
        errors, _ = quadratics.errors(rule, W[None], problem, args.steps, args.noise, constant, by_seed=True)
        curves[name] = errors[0]
    row = figures.panels(len(claims.DATA), f"SPARKLE on a ring of {args.ranks} ranks. {figures.BANDS}", sharey=True)
    claims.show(curves, row, args)
    figures.save(row[0], args.out / "sparkle.png")


def needed(curve: Sequence[Mapping[str, float]], target: float, unit: str = "step") -> float:
    """Return the ``unit`` of the point from which the error stays below the target; infinite if there is none."""
    found = math.inf
    for point in reversed(curve):
        if point["error"] >= target:
            break
        found = point[unit]
    return found


def _tuned(args: argparse.Namespace, noise: float) -> Sweep:
    problem = quadratics.Quadratics(args.ranks, [max(claims.DATA.values())], args.seeds)
    ring = Ring().matrix(args.ranks).double()
    faster = quadratics.lazy(Ring(weights="laplacian").matrix(args.ranks).double())
    methods = {name: (rule, quadratics.lazy(ring)) for name, rule in _RULES.items()}
    methods["tracking, on W"] = ("gt", ring)
    methods["exact diffusion, Laplacian weights"] = ("ed", faster)
    steps = max(20, args.steps // 4)  # the targets come long before the transient phase ends
    constant = quadratics.CONSTANT * args.ranks
    # All learning rates and seeds train side by side, which takes a fraction of the time.
    errors = {}
    for name, (rule, W) in methods.items():
        matrices = W.expand(len(_SCALES), -1, -1)
        errors[name], _ = quadratics.errors(
            rule, matrices, problem, steps, noise, constant, scales=_SCALES, by_seed=True
        )

    def run(name: str, seed: int, scale: float) -> list[dict[str, float]]:
        messages = 2 if methods[name][0] == "gt" else 1
        per_step = messages * 4 * (quadratics.P + 2 * quadratics.Q)
        curve = zip(quadratics.edges(steps)[1:], errors[name][_SCALES.index(scale), 0, seed].tolist(), strict=True)
        return [{"step": step, "kB": step * per_step / 1e3, "error": error} for step, error in curve]

    score = partial(needed, target=_TARGETS[noise])
    return sweep(run, methods, {"scale": _SCALES}, args.seeds, metric="error", score=score, progress=False)


def _corrections(args: argparse.Namespace) -> None:
    row = figures.panels(4, f"SPARKLE's corrections on one matrix, with tuned learning rates. {figures.BANDS}")
    panels = iter(row)
    rows = []
    for noise, target in _TARGETS.items():
        result = _tuned(args, noise)
        for name, scale, steps, *_ in result.table()[1]:
            sent = spread.cell([needed(run.curve, target, "kB") for run in result.runs(name)])
            rows.append([name, f"{noise:g}", f"{target:g}", scale, steps, sent])
        for x, label in (("step", "step"), ("kB", "kB to each neighbor")):
            axes = next(panels)
            axes.axhline(target, color="black", linestyle="dotted", label="target")
            result.draw(axes, x, methods=list(_RULES))
            axes.set(title=f"noise {noise:g}", xlabel=label, ylabel="squared hypergradient", xscale="log", yscale="log")
    columns = ["method", "noise", "target", "scale of the learning rates", "steps", "kB to each neighbor"]
    figures.report(columns, rows, spread.about_seeds(args.seeds), args.out / "corrections.json")
    figures.save(row[0], args.out / "corrections.png")


def _draw(args: argparse.Namespace) -> None:
    _transient_phases(args)
    _corrections(args)


def main(words: list[str] | None = None) -> None:
    """Measure, print and draw."""
    cleaners = [("ring", "D-SOBA"), ("ring", "SPARKLE-GT"), ("ring", "SPARKLE-ED")]
    claims.run("sparkle", __doc__, _draw, cleaners, words, steps=8192)


if __name__ == "__main__":
    main()
