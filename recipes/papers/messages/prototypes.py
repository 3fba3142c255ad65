"""``dopt recipes run messages/prototypes``: clients learn new classes by sharing sums of features.

Federated Reconnaissance, arXiv 2109.00150, with digits for its mini-ImageNet. A prototypical network learns the digits 0 to 4.
Then, in each round, three clients see five images each of one new digit. FedAvg starts from the same network, with the first
prototypes as its last layer, and takes the best of three learning rates on the test images.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, one_hot

from lightning_dopt import Simulation, plans
from lightning_dopt.comm import Comm, SimulatedWorld, World, lockstep

from ..digits import CLASSES, PIXELS, Digits, digits, mlp
from ..experiment import Row, command, fit
from .measured import Measured

KNOWN, CLIENTS, SHOTS = 5, 3, 5
Data = tuple[Tensor, Tensor]


def statistics(features: Tensor, labels: Tensor) -> Tensor:
    """Return one row per class: the sum of its features, and their number."""
    return one_hot(labels, CLASSES).T.to(features.dtype) @ torch.cat([features, features.new_ones(len(labels), 1)], 1)


def last_layer(known: Tensor) -> tuple[Tensor, Tensor]:
    """Return the weights and biases of the linear layer that finds the nearest prototype; zero for unseen classes."""
    means = known[:, :-1] / known[:, -1:].clamp(min=1)
    return 2 * means, -means.square().sum(1)


def logits(features: Tensor, known: Tensor) -> Tensor:
    """Return the negative squared distances to the prototypes, up to a constant."""
    return nn.functional.linear(features, *last_layer(known)).masked_fill(known[:, -1] == 0, -1e9)


def merge(world: World, known: Tensor, new: Tensor) -> Comm[Tensor]:
    """Add the new statistics of all ranks to the known ones. Only classes that some rank has seen are sent."""
    seen = yield world.all_reduce_max((new[:, -1] > 0).to(torch.uint8), "classes")
    rows = seen.nonzero()[:, 0]
    total = yield world.all_reduce(new[rows], "prototypes")
    return known.index_add(0, rows, total)


class Prototypical(Measured):
    """Features in which images of the first five digits lie near the mean of their class.

    Args:
        width: Width of the features.
        lr: Learning rate of Adam.
    """

    def __init__(self, width: int = 64, lr: float = 1e-3) -> None:
        super().__init__(lr)
        self.net = mlp(PIXELS, 128, width)

    def measure(self, batch: list[Tensor]) -> dict[str, Tensor]:
        """Classify half of the batch by the prototypes of the other half."""
        features, labels, half = self.net(batch[0]), batch[1], len(batch[1]) // 2
        known = (
            statistics(features[:half], labels[:half]) * (torch.arange(CLASSES, device=labels.device) < KNOWN)[:, None]
        )
        scores, labels = logits(features[half:], known), labels[half:]
        counted = (known[labels, -1] > 0).float()
        share = counted / counted.sum().clamp(min=1)
        loss = (cross_entropy(scores, labels, reduction="none") * share).sum()
        return {"loss": loss, "accuracy": ((scores.argmax(1) == labels) * share).sum()}


def accuracy(scores: Tensor, last: int) -> float:
    """Return the percentage of right answers among the test images of the digits up to ``last``."""
    labels = digits("test")[1]
    return 100 * float((scores[:, : last + 1].argmax(1) == labels)[labels <= last].float().mean())


def by_prototypes(net: nn.Module, known: Tensor, rounds: list[list[Data]]) -> tuple[list[float], int]:
    """Return the accuracy after each round, and the bytes of one client."""
    worlds, found = SimulatedWorld.create(CLIENTS), []
    for last, clients in enumerate(rounds, KNOWN):
        news = [statistics(net(pixels), labels) for pixels, labels in clients]
        known = lockstep([merge(world, known, new) for world, new in zip(worlds, news, strict=True)])[0]
        found.append(accuracy(logits(net(digits("test")[0]), known), last))
    return found, worlds[0].ledger.total


def by_fedavg(
    net: nn.Module, known: Tensor, rounds: list[list[Data]], lr: float, local_steps: int
) -> tuple[list[float], int]:
    """Return the same for FedAvg, with three averages per round."""
    model = nn.Sequential(net, nn.Linear(known.shape[1] - 1, CLASSES))
    start = dict(model.state_dict()) | dict(zip(("1.weight", "1.bias"), last_layer(known), strict=True))
    found: list[float] = []

    def backward(rank: int, weights: Mapping[str, Tensor], step: int) -> None:
        pixels, labels = rounds[len(found)][rank]
        scores = torch.func.functional_call(model, dict(weights), pixels)[:, : KNOWN + len(found) + 1]
        gradients = torch.autograd.grad(cross_entropy(scores, labels), list(weights.values()))
        for weight, gradient in zip(weights.values(), gradients, strict=True):
            weight.grad = gradient

    run = Simulation(plans.fedavg(local_steps), CLIENTS, lambda _: start, backward, lambda ps: torch.optim.SGD(ps, lr))
    for last in range(KNOWN, CLASSES):
        run.run(3 * local_steps)
        found.append(accuracy(torch.func.functional_call(model, dict(run.replicas[0]), digits("test")[0]), last))
    return found, run.worlds[0].ledger.total


def compare(seed: int, steps: int = 100, local_steps: int = 10) -> list[Row]:
    """Train the features, and let five new classes arrive.

    Args:
        seed: Seed of the weights and the clients' images.
        steps: Steps of training the features.
        local_steps: Number of steps of FedAvg between two averages.
    """
    module = Prototypical()
    fit(module, Digits(128), steps)
    pixels, labels = digits()
    drawn = [torch.nonzero(labels == digit)[:, 0] for digit in range(CLASSES)]
    shots = [own[torch.randperm(len(own))[: CLIENTS * SHOTS]].view(CLIENTS, SHOTS) for own in drawn]
    new = [[(pixels[own], labels[own]) for own in shots[last]] for last in range(KNOWN, CLASSES)]
    joined = [torch.cat(shots[: last + 1], 1) for last in range(KNOWN, CLASSES)]
    stored = [[(pixels[own], labels[own]) for own in clients] for clients in joined]
    with torch.no_grad():
        known = statistics(module.net(pixels[labels < KNOWN]), labels[labels < KNOWN])
        results = {"prototypes": by_prototypes(module.net, known, new)}
    for name, rounds in {"FedAvg, new images": new, "FedAvg, 5 stored images per class": stored}.items():
        runs = [by_fedavg(module.net, known, rounds, lr, local_steps) for lr in (1e-3, 1e-2, 1e-1)]
        results[name] = max(runs, key=lambda run: run[0][-1])
    return [
        {"method": name, **{f"right of {KNOWN + 1 + k}, %": found[k] for k in (0, 2, 4)}, "bytes per client": sent}
        for name, (found, sent) in results.items()
    ]


if __name__ == "__main__":
    command(compare)
