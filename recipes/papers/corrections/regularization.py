"""``dopt recipes run corrections/regularization``: gradient regularization on digits with wrong labels.

Test accuracy of a network with one hidden layer of 128, after SGD on labels of which 30 % are drawn at random.
Karakida et al., arXiv 2210.02720; digits stand in for CIFAR-10.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, linear

from lightning_dopt import Plan, Simulation
from lightning_dopt.corrections import Correction, GradientRegularization

from ..digits import CLASSES, PIXELS, Digits, accuracy, mlp
from ..experiment import Row, command

RATES = (0.05, 0.1, 0.2, 0.8)


def compare(seed: int, steps: int = 1200, gamma: float = 0.5) -> list[Row]:
    """Train with each correction at each learning rate.

    Args:
        seed: Seed of weights and batches.
        steps: Optimizer steps, with 64 images each.
        gamma: Weight of the penalty, and length of the difference.
    """
    pixels, labels = Digits(wrong_labels=0.3).train_dataloader().dataset[:]
    batches, net = torch.randint(len(labels), (steps, 64)), mlp(PIXELS, 128, CLASSES)
    start = {name: p.detach().clone() for name, p in net.named_parameters()}

    def backward(rank: int, p: dict[str, Tensor], step: int) -> None:
        hidden = linear(pixels[batches[step - 1]], p["0.weight"], p["0.bias"]).relu()
        torch.autograd.backward(cross_entropy(linear(hidden, p["2.weight"], p["2.bias"]), labels[batches[step - 1]]))

    def tested(corrections: list[Correction], lr: float) -> float:
        run = Simulation(Plan([], corrections), 1, lambda _: start, backward, partial(torch.optim.SGD, lr=lr))
        net.load_state_dict(run.run(steps).replicas[0])
        return accuracy(net)

    methods: dict[str, list[Correction]] = {
        "none": [],
        "forward difference": [GradientRegularization(gamma, gamma)],
        "backward difference": [GradientRegularization(gamma, -gamma)],
    }
    return [
        {"correction": name, **{f"accuracy at lr {lr}": tested(corrections, lr) for lr in RATES}}
        for name, corrections in methods.items()
    ]


if __name__ == "__main__":
    command(compare)
