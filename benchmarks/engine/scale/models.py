"""Models that train on four tokens, so that nearly all of a step is the optimizer and the synchronization."""

from __future__ import annotations

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

WORDS = 1000


class Block(nn.Module):
    """The tensors of a transformer's block, without attention."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.first, self.mix, self.out = nn.LayerNorm(width), nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.second, self.up, self.down = nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.out(sum(self.mix(self.first(x)).chunk(3, -1)) / 3)
        return x + self.down(nn.functional.gelu(self.up(self.second(x))))


class Model(L.LightningModule):
    """GPT-2's shapes: a tied embedding with 30 % of the parameters, and blocks of twelve tensors.

    Args:
        size: Millions of parameters, or ``"small"``: 2,000 tensors with 9 million parameters together.
        sgd: Whether the optimizer is SGD, for methods that bring their own momentum; otherwise AdamW.
        fused: Whether AdamW is fused on the devices that can; otherwise it has scratch like two of its largest tensors.
    """

    def __init__(self, size: str, sgd: bool = False, fused: bool = True) -> None:
        super().__init__()
        if size == "small":
            width, blocks, words = 64, 167, 8000
        else:
            count = float(size) * 1e6
            width = 768 if count > 50e6 else 256 if count > 5e6 else 128
            blocks, words = max(1, round(0.7 * count / (12 * width**2))), max(WORDS, int(0.3 * count / width))
        self.embedding = nn.Embedding(words, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(blocks)))
        self.sgd, self.fused = sgd, fused

    @property
    def nbytes(self) -> int:
        """One copy of the weights."""
        return sum(p.nbytes for p in self.parameters())

    def training_step(self, tokens: Tensor) -> Tensor:
        logits = self.blocks(self.embedding(tokens)) @ self.embedding.weight.T
        return nn.functional.cross_entropy(logits / self.embedding.embedding_dim, tokens.roll(1))

    def validation_step(self, tokens: Tensor) -> None:
        self.training_step(tokens)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        if self.sgd:
            return torch.optim.SGD(self.parameters(), lr=1e-4)
        return torch.optim.AdamW(self.parameters(), lr=1e-4, fused=self.fused and self.device.type in ("cpu", "cuda"))


def tokens(batches: int) -> DataLoader[Tensor]:
    """Batches of four tokens."""
    return DataLoader(torch.randint(WORDS, (4 * batches,), generator=torch.Generator().manual_seed(0)), 4)  # type: ignore[arg-type]
