"""``dopt recipes run tuning/dilocox``: two rules by which DiLoCoX adapts its rank and its rounds.

Two ranks train a network with two hidden layers of 128 on digits, with Adam. Rounds begin with 20 steps and the rank 16.
Qi et al., arXiv 2506.21263; digits stand in for language models.
"""

from __future__ import annotations

from functools import partial
from itertools import product

import torch
from torch import Tensor
from torch.func import functional_call
from torch.nn.functional import cross_entropy

from lightning_dopt import Simulation, plans

from ..digits import CLASSES, PIXELS, digits, mlp
from ..experiment import Row, command


def compare(seed: int, steps: int = 400, rates: tuple[float, ...] = (3e-3,)) -> list[Row]:
    """Train with each rule.

    Args:
        seed: Seed of weights and batches.
        steps: Optimizer steps.
        rates: The learning rates that each rule tries.
    """
    (pixels, labels), net = digits(), mlp(PIXELS, 128, 128, CLASSES)
    batches, start = torch.randint(len(labels), (steps, 2, 32)), dict(net.named_parameters())

    def loss(weights: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        return cross_entropy(functional_call(net, weights, (x,)), y)

    def backward(rank: int, weights: dict[str, Tensor], step: int) -> None:
        batch = batches[step - 1, rank]
        torch.autograd.backward(loss(weights, pixels[batch], labels[batch]))

    dilocox = partial(plans.dilocox, 20, 16, window=5, outer_momentum=0.3)
    methods = {
        "fixed rank": dilocox(keep=None),
        "energy": dilocox(),
        "energy, least=5": dilocox(least=5),
        "paper, least=5": dilocox(least=5, rule="paper"),
    }
    rows: list[Row] = []
    for (name, plan), lr in product(methods.items(), rates):
        run = (
            Simulation(plan, 2, lambda _: start, backward, partial(torch.optim.Adam, lr=lr, fused=True))
            .run(steps)
            .finish()
        )
        tested = float(loss({key: run.stacked(key).mean(0) for key in start}, *digits("test")))
        rows.append(
            {
                "rule": name,
                "lr": lr,
                "test loss": tested,
                "rounds": run.engines[0].sent_rounds,
                "kB sent": run.bytes[0] / 1e3,
            }
        )
    return rows


if __name__ == "__main__":
    command(compare)
