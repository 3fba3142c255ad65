"""The fine-tunes. No learning rate was tuned.

5e-5 is the default of ``transformers.Trainer``. 3e-4 is the largest rate that the authors of BERT-Tiny list, and that of
Alpaca-LoRA. SGD at 1e-3 is from torch's tutorial on transfer learning.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn

from benchmarks.fine_tuning import models

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
BERT_TINY = "google/bert_uncased_L-2_H-128_A-2"
DISTILBERT = "distilbert/distilbert-base-uncased"


@dataclass(frozen=True)
class Job:
    """A model, its data and its optimizer. The learning rate falls to zero.

    Attributes:
        title: Name in tables.
        model: Creates the model.
        data: Returns the samples.
        rate: The peak learning rate.
        steps: Optimizer steps.
        batch_size: Samples per rank and step.
        ranks: The world size.
        warmup: Steps in which the rate rises.
        cosine: Whether it falls along a cosine, and not in a line.
        sgd: Whether the optimizer is SGD with momentum. Otherwise it is AdamW, and gradients are clipped at 1.
        weight_decay: That of AdamW, for matrices and tables.
        beta2: The decay of its second moment.
    """

    title: str
    model: Callable[[], nn.Module]
    data: Callable[[], models.Data]
    rate: float
    steps: int
    batch_size: int
    ranks: int = 2
    warmup: int = 0
    cosine: bool = False
    sgd: bool = False
    weight_decay: float = 0.0
    beta2: float = 0.999

    def factor(self, step: int) -> float:
        """Return the factor on the learning rate."""
        if step < self.warmup:
            return (step + 1) / self.warmup
        done = (step - self.warmup) / (self.steps - self.warmup)
        if self.cosine:
            return 0.5 + 0.5 * math.cos(math.pi * done)
        return 1.0 - done

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """Create the optimizer of a model's trained weights."""
        weights = [p for p in model.parameters() if p.requires_grad]
        if self.sgd:
            return torch.optim.SGD(weights, self.rate, momentum=0.9, fused=True)
        groups = [
            {"params": [p for p in weights if p.dim() >= 2], "weight_decay": self.weight_decay},
            {"params": [p for p in weights if p.dim() < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, self.rate, betas=(0.9, self.beta2), fused=True)

    def batches(self, seed: int) -> Tensor:
        """Return the indices of the samples, with the shape (steps, ranks, batch_size)."""
        shape = torch.Size([self.steps, self.ranks, self.batch_size])
        size = len(self.data().training)
        shuffled = partial(torch.randperm, size, generator=torch.Generator().manual_seed(seed))
        order = torch.cat([shuffled() for _ in range(math.ceil(shape.numel() / size))])
        return order[: shape.numel()].view(shape)


def _sentences(kind: Callable[[str, str], nn.Module], corpus: str, checkpoint: str) -> tuple[Callable, Callable]:
    return partial(kind, corpus, checkpoint), partial(models.questions, corpus, checkpoint)


FIVE = {
    "minilm": Job("MiniLM-L6 on TREC", *_sentences(models.PackedBert, "trec", MINILM), 5e-5, 128, 8),
    "bert": Job(
        "BERT-Tiny on Banking77",
        *_sentences(models.PackedBert, "banking77", BERT_TINY),
        3e-4,
        624,
        8,
        warmup=62,
        weight_decay=0.01,
    ),
    "pythia": Job("Pythia-14M on Shakespeare", models.pythia, models.texts, 5e-5, 192, 2),
    "lora": Job("the same with LoRA", partial(models.pythia, lora=True), models.texts, 3e-4, 192, 2, warmup=19),
    "resnet": Job("ResNet-18 on CIFAR-10, SGD", models.ResNet, models.images, 1e-3, 192, 16, cosine=True, sgd=True),
}
"""These had a part in choosing the rule of ``slow_link``."""

FURTHER = {
    "distilbert": Job(
        "DistilBERT (67M weights) on TREC", *_sentences(models.WholeClassifier, "trec", DISTILBERT), 5e-5, 64, 8
    ),
    "bfloat16": Job(
        "Pythia-14M in bfloat16 on Wikipedia",
        partial(models.pythia, learns_wikipedia=True, dtype=torch.bfloat16),
        partial(models.texts, True),
        5e-5,
        128,
        2,
    ),
    "four_ranks": Job("ResNet-18 on CIFAR-10, AdamW, four ranks", models.ResNet, models.images, 5e-5, 128, 8, ranks=4),
}
"""These were written down before any was run. DistilBERT has since decided between two variants of the rule."""
