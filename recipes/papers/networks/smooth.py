"""``dopt recipes run networks/smooth``: ReLU and GELU behind a link that quantizes their inputs.

After "Leveraging Continuously Differentiable Activation Functions for Learning in Quantized Noisy Environments"
(arXiv 2402.02593). A pipeline's link stands in for the paper's analog hardware, and digits for CIFAR.
"""

from __future__ import annotations

from itertools import product
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from lightning_dopt.compress import Compressor, Identity, Int4, Int8, TernGrad

from ..digits import CLASSES, PIXELS, Classifier, digits, mlp
from ..experiment import Row, command

Activation = Literal["relu", "gelu"]
ACTIVATIONS: dict[Activation, type[nn.Module]] = {"relu": nn.ReLU, "gelu": nn.GELU}
CODECS: dict[int, Compressor] = {32: Identity(), 8: Int8(), 4: Int4(), 2: TernGrad()}


class SmoothClassifier(Classifier):
    """Two hidden layers; a pipeline with ``split=[1]`` cuts it in front of the first activation.

    Args:
        activation: Activation of the hidden layers.
        lr: Learning rate of Adam.
    """

    def __init__(self, activation: Activation = "gelu", lr: float = 0.01) -> None:
        super().__init__(mlp(PIXELS, 32, 32, CLASSES, activation=ACTIVATIONS[activation]), lr)


def linked(net: nn.Module, codec: Compressor, pixels: Tensor, seed: int = 0) -> Tensor:
    """Return the logits of a pipeline with ``Direct(codec)`` behind the first layer, computed in one process."""
    first, *others = net.children()
    sent = first(pixels)
    received = codec.decode(codec.encode(sent.detach(), seed), sent.shape, sent.dtype, seed)
    logits: Tensor = nn.Sequential(*others)(received + (sent - sent.detach()))
    return logits


def slope_error(activation: Activation, bits: int, samples: int = 100_000) -> float:
    """Return the mean error of the derivative within 0.01 of zero, under the rounding noise of ``bits`` bits for [-1, 1]."""
    exact = 0.01 * (2 * torch.rand(samples) - 1)
    noise = (torch.rand(samples) - 0.5) / (2 ** (bits - 1) - 1)
    both = torch.stack([exact, exact + noise]).requires_grad_()
    (slopes,) = torch.autograd.grad(ACTIVATIONS[activation]()(both).sum(), both)
    return float((slopes[1] - slopes[0]).abs().mean())


def train(activation: Activation, codec: Compressor, steps: int, lr: float = 0.01) -> float:
    """Train over the link, and return the loss of other images over the same link."""
    module, (pixels, labels) = SmoothClassifier(activation, lr), digits()
    optimizer = module.configure_optimizers()
    for step, chosen in enumerate(torch.randint(len(labels), (steps, 64))):
        optimizer.zero_grad()
        cross_entropy(linked(module.net, codec, pixels[chosen], step), labels[chosen]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    pixels, labels = digits("test")
    return cross_entropy(linked(module.net, codec, pixels, steps), labels).item()


def compare(seed: int, steps: int = 400, rates: tuple[float, ...] = (0.01,)) -> list[Row]:
    """Train both activations from the same start over each link, with each learning rate."""
    rows: list[Row] = []
    for (bits, codec), lr in product(CODECS.items(), rates):
        ratio = slope_error("relu", bits) / slope_error("gelu", bits) if bits < 32 else None
        row: dict[str, str | float | None] = {"link": f"{type(codec).__name__}, {bits} bits", "lr": lr}
        row["error of the derivative, ReLU / GELU"] = ratio
        for activation, kind in ACTIVATIONS.items():
            torch.manual_seed(seed)
            row[f"test loss, {kind.__name__}"] = train(activation, codec, steps, lr)
        rows.append(row)
    return rows


if __name__ == "__main__":
    command(compare)
