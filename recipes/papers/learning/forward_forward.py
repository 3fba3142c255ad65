"""``dopt recipes run learning/forward_forward``: Forward-Forward, with and without layer collaboration.

The input holds an image and a label. Each layer learns on its own to have a high goodness ``G``, the mean square of its outputs,
for the right label, and a low one for a wrong label. Its chance that the label is right is

    sigmoid(G + gamma - theta)

``gamma`` is zero in plain Forward-Forward. With collaboration it is the goodness of all other layers, or of the earlier ones,
without gradient. The prediction is the label with the highest sum of goodness.

Source: Lorberbom, Gat, Adi, Schwing and Hazan, "Layer Collaboration in the Forward-Forward Algorithm", arXiv 2305.12393,
reconstructed from summaries. All layers step together, also without collaboration. The digits stand in for MNIST.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize, one_hot, softplus

from lightning_dopt.errors import RefusalError

from ..digits import CLASSES, PIXELS, Classifier, Digits, accuracy, mlp
from ..experiment import Row, command, fit
from .schedule import decaying

Collaboration = Literal["none", "before", "all"]


class Goodness(nn.Module):
    """Layers without gradients between them. Each reads only the direction of its input, so it cannot copy the goodness."""

    def __init__(self, features: int, classes: int, widths: tuple[int, ...]) -> None:
        super().__init__()
        self.classes = classes
        self.layers = nn.ModuleList(nn.Linear(*pair) for pair in pairwise((features + classes, *widths)))

    def by_layer(self, inputs: Tensor, labels: Tensor) -> Tensor:
        """Return the goodness of these pairs, shape (samples, layers)."""
        hidden, found = torch.cat([inputs, one_hot(labels, self.classes).to(inputs)], 1), []
        for layer in self.layers:
            hidden = layer(normalize(hidden.detach()) * hidden.shape[1] ** 0.5).relu()
            found.append(hidden.square().mean(1))
        return torch.stack(found, 1)

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the total goodness of each label, which takes one pass for each."""
        labels = torch.arange(self.classes, device=inputs.device).repeat(len(inputs))
        return self.by_layer(inputs.repeat_interleave(self.classes, 0), labels).sum(1).view(-1, self.classes)


class ForwardForward(Classifier):
    """Trains a :class:`Goodness` on batches of vectors and labels.

    Args:
        collaboration: The layers that add their goodness to that of a layer.
        threshold: ``theta``, the same for all layers.
        widths: Widths of the layers.
        lr: Adam's learning rate.
        features: Number of features of an input.
        classes: Their number.

    Raises:
        ValueError: an unknown collaboration.
    """

    net: Goodness

    def __init__(
        self,
        collaboration: Collaboration = "all",
        threshold: float = 3.0,
        widths: tuple[int, ...] = (100, 100, 100),
        lr: float = 0.01,
        features: int = PIXELS,
        classes: int = CLASSES,
    ) -> None:
        super().__init__(Goodness(features, classes, widths), lr)
        if collaboration not in ("none", "before", "all"):
            raise RefusalError(f"ForwardForward(collaboration={collaboration!r}): must be 'none', 'before' or 'all'")
        self.collaboration, self.threshold = collaboration, threshold

    def losses(self, inputs: Tensor, right: Tensor, wrong: Tensor) -> Tensor:
        """Return the logistic loss of each layer."""
        goodness = self.net.by_layer(inputs.repeat(2, 1), torch.cat([right, wrong]))
        fixed = goodness.detach()
        with_own = {"none": fixed, "before": fixed.cumsum(1), "all": fixed.sum(1, keepdim=True)}[self.collaboration]
        positive, negative = (goodness + (with_own - fixed) - self.threshold).chunk(2)
        return (softplus(-positive) + softplus(negative)).mean(0)

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the sum of the layers' losses, with a random wrong label for each sample."""
        inputs, labels = batch
        wrong = (labels + torch.randint_like(labels, 1, self.net.classes)) % self.net.classes
        return self.losses(inputs, labels, wrong).sum()

    def configure_optimizers(self) -> Any:
        """Adam, with a rate that falls to zero if the Trainer has ``max_steps``."""
        return decaying(super().configure_optimizers(), self.trainer.max_steps)


def compare(
    seed: int,
    steps: int = 500,
    thresholds: tuple[float, float, float] = (3, 1, 3),
    rates: tuple[float, float, float] = (0.03, 0.03, 0.01),
) -> list[Row]:
    """Classify digits with three layers of 100 units.

    Args:
        seed: Seed of the weights and the batches.
        steps: Steps of training.
        thresholds: Without collaboration, with the earlier layers, and with all.
        rates: Learning rates, in the same order.
    """
    variants: dict[str, Collaboration] = {"no collaboration": "none", "earlier layers": "before", "all layers": "all"}
    modules: dict[str, Classifier] = {}
    for (name, collaboration), threshold, lr in zip(variants.items(), thresholds, rates, strict=True):
        torch.manual_seed(seed)
        modules[f"Forward-Forward, {name}"] = ForwardForward(collaboration, threshold, lr=lr)
    modules["backpropagation"] = Classifier(mlp(PIXELS, 100, 100, 100, CLASSES))
    rows: list[Row] = []
    for name, module in modules.items():
        torch.manual_seed(seed)
        fit(module, Digits(), steps)
        rows.append({"method": name, "% right": 100 * accuracy(module)})
    return rows


if __name__ == "__main__":
    command(compare)
