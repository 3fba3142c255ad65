"""``dopt recipes run measures/lojasiewicz``: the bounds of the path and of the generalization gap.

"From Optimization Dynamics to Generalization Bounds via Łojasiewicz Gradient Inequality" (arXiv 2202.10670) bounds the length
of the path by the gradient inequality, and the gap by that length. For a network with one hidden layer, the bound of the gap is
the expression that public code for the paper's figures evaluates. It leaves out the constant factors of the theorem, so only its
trend can be compared with the gap. The last column is its term that does not depend on training, as a control.
"""

from __future__ import annotations

import math

import torch

from lightning_dopt.contrib.measures import fit_lojasiewicz
from lightning_dopt.contrib.measures.lojasiewicz import Inequality
from lightning_dopt.errors import RefusalError

from ..experiment import Row, command
from .landscape import Parity, parities

WIDTH = 32


def gap_bound(fit: Inequality, samples: int, width: int) -> float:
    """Return ``1 / (sqrt(n) c^2 (1 - theta)^2) + sqrt(m / n)`` for ``n`` samples and ``m`` hidden units.

    The first term is the squared length of the longest path from a loss of 1 to the minimum, over ``sqrt(n)``.
    """
    if fit.exponent >= 1:
        return math.inf
    return ((fit.constant * (1 - fit.exponent)) ** -2 + math.sqrt(width)) / math.sqrt(samples)


def compare(seed: int, steps: int = 2000, samples: int = 24, lr: float = 0.05) -> list[Row]:
    """Train from one start with each share of random labels, and with more samples. ``lr`` must follow the flow."""
    rows: list[Row] = []
    cases = [(samples, share) for share in (0.0, 0.25, 0.5, 1.0)] + [(4 * samples, 0.0), (16 * samples, 0.0)]
    for count, share in cases:
        torch.manual_seed(seed)
        module, batch = Parity(WIDTH, lr), parities(count, share)
        optimizer, losses, norms = module.configure_optimizers(), [], []
        for _ in range(steps):
            optimizer.zero_grad()
            loss = module.loss(batch)
            loss.backward()  # type: ignore[no-untyped-call]
            losses.append(loss.item())
            norms.append(float(torch.cat([p.grad.flatten() for p in module.parameters() if p.grad is not None]).norm()))
            optimizer.step()
        fit = fit_lojasiewicz(losses, norms, min(losses))  # as that code does: more samples are not fitted to 0
        if fit is None:
            raise RefusalError(f"steps={steps}: must be enough for two different losses")
        rows.append(
            {
                "images": str(count),
                "random labels": f"{100 * share:g} %",
                "exponent": fit.exponent,
                "constant": fit.constant,
                "bound of the path": fit.path(losses[0], losses[-1]),
                "path": module.lr * sum(norms[:-1]),
                "test minus training loss": module.loss(parities(None, share)).item() - losses[-1],
                "bound of the gap": gap_bound(fit, len(batch[1]), WIDTH),
                "sqrt(m / n)": math.sqrt(WIDTH / len(batch[1])),
            }
        )
    return rows


if __name__ == "__main__":
    command(compare)
