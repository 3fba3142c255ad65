"""``dopt recipes run dsoba``: how long D-SOBA takes to catch up with centralized training, by topology and data.

Ranks solve a quadratic bilevel problem with noisy gradients and falling learning rates. The transient phase ends when the error
stays below 1.5 times that of centralized SOBA. Source: arXiv 2402.03167.
"""

from __future__ import annotations

import argparse

import torch

from lightning_dopt.topology import Complete, spectral_gap

from . import figures
from .bilevel import claims, quadratics


def _draw(args: argparse.Namespace) -> None:
    problem = quadratics.Quadratics(args.ranks, list(claims.DATA.values()), args.seeds)
    topologies = {**quadratics.TOPOLOGIES, claims.CENTRALIZED: Complete()}
    W = torch.stack([topology.matrix(args.ranks).double() for topology in topologies.values()])
    errors, _ = quadratics.errors(
        "dsgd", W, problem, args.steps, args.noise, quadratics.CONSTANT * args.ranks, by_seed=True
    )
    names = [f"D-SOBA, {name} (gap {spectral_gap(W[k]):.2f})" for k, name in enumerate(quadratics.TOPOLOGIES)]
    row = figures.panels(len(claims.DATA), f"D-SOBA on {args.ranks} ranks. {figures.BANDS}", sharey=True)
    claims.show(dict(zip([*names, claims.CENTRALIZED], errors, strict=True)), row, args)
    figures.save(row[0], args.out / "dsoba.png")


def main(words: list[str] | None = None) -> None:
    """Measure, print and draw."""
    claims.run("dsoba", __doc__, _draw, [("ring", "D-SOBA"), ("exponential", "D-SOBA")], words)


if __name__ == "__main__":
    main()
