"""``dopt recipes run messages/handshake``: Who2com and When2com find the partner with a clean view.

Views of digits stand in for the papers' cameras of drones, and classification for segmentation. Bytes are per agent and sample,
with requests, scores and choices.
"""

from __future__ import annotations

from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from lightning_dopt.compress import Compressor, Int4, Sign
from lightning_dopt.contrib.binary import ReSTE, anneal
from lightning_dopt.contrib.messages import FixedGraph, Handshake, Messages

from ..digits import CLASSES, PIXELS, Digits, mlp
from ..experiment import Row, command, fit
from .measured import Measured
from .views import AGENTS, held_out, scenes

Method = Literal["alone", "all", "who2com", "when2com"]


class Perception(Measured):
    """Six agents with one network; each classifies its digit from its own features and those that it receives.

    Args:
        method: ``"all"`` is When2com without its threshold: each agent receives all messages.
        codec: Compresses the features.
        binary: Whether features are signs, with the derivative of ReSTE; ``Sign()`` sends them exactly.
        width: Width of the features.
        lr: Learning rate of Adam.
    """

    def __init__(
        self,
        method: Method = "when2com",
        codec: Compressor | None = None,
        binary: bool = False,
        width: int = 64,
        lr: float = 1e-2,
    ) -> None:
        super().__init__(lr)
        self.encoder = nn.Sequential(mlp(PIXELS, 64, 2 * width), nn.Tanh())
        choose: nn.Module = FixedGraph(torch.eye(AGENTS))
        if method != "alone":
            choose = Handshake(width, 8, 32, when=method != "who2com", threshold=0.0 if method == "all" else 0.2)
        self.signs = ReSTE() if binary else nn.Identity()
        self.exchange = Messages(codec, choose)
        self.with_own = method == "who2com"  # When2com has the own features in its weighted sum
        self.head = mlp(width * (1 + self.with_own), 64, CLASSES)

    def on_train_batch_start(self, batch: list[Tensor], batch_idx: int) -> None:
        """Raise the power of ReSTE."""
        if isinstance(self.signs, ReSTE):
            anneal(self, self.global_step / self.trainer.estimated_stepping_batches)

    def measure(self, batch: list[Tensor]) -> dict[str, Tensor]:
        """Return the loss, accuracies, the links per agent, and how often a damaged view weights its partner most."""
        views, labels, partner, damaged = scenes(*batch)
        own, features = self.encoder(views).chunk(2, -1)
        own = self.signs(own)
        inbox = self.exchange(own, features)
        fused = inbox.messages.sum(2)
        logits = self.head(torch.cat([own, fused], -1) if self.with_own else fused)
        found = {"loss": cross_entropy(logits.flatten(0, 1), labels.flatten())}
        if self.training:
            return found
        right = (logits.argmax(-1) == labels).float()
        others = inbox.weights * (1 - torch.eye(AGENTS, device=views.device))
        links, planted = (others != 0).float().sum(-1), (others.argmax(-1) == partner) & (others.amax(-1) > 0)
        return found | {
            "accuracy": right.mean(),
            "accuracy_damaged": right[damaged].mean(),
            "links_damaged": links[damaged].mean(),
            "links_clean": links[~damaged].mean(),
            "partner": planted[damaged].float().mean(),
        }


def row(name: str, module: Perception, batch: list[Tensor]) -> Row:
    """Return the line of a trained module."""
    before = module.exchange.ledger.bytes
    found = module.figures(batch)
    return {
        "method": name,
        "right, %": 100 * found["accuracy"],
        "right if damaged, %": 100 * found["accuracy_damaged"],
        "partner first, %": 100 * found["partner"],
        "links if damaged": found["links_damaged"],
        "links if clean": found["links_clean"],
        "bytes": (module.exchange.ledger.bytes - before) / len(batch[0]) / AGENTS,
    }


def compare(seed: int, steps: int = 500) -> list[Row]:
    """Train each method, and measure it on other images.

    Args:
        seed: Seed of weights and scenes.
        steps: Steps of training, with 32 scenes each.
    """
    batch = held_out()
    modules = {
        "alone": Perception("alone"),
        "Who2com": Perception("who2com"),
        "When2com": Perception(),
        "When2com, one bit": Perception(codec=Sign()),
        "When2com, one bit, ReSTE": Perception(codec=Sign(), binary=True),
    }
    for module in modules.values():
        fit(module, Digits(32), steps)
    for name, same in {"When2com, Int4": Perception(codec=Int4()), "attention over all": Perception("all")}.items():
        same.load_state_dict(modules["When2com"].state_dict())
        modules[name] = same
    return [row(name, module, batch) for name, module in modules.items()]


if __name__ == "__main__":
    command(compare)
