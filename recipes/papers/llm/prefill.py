"""``dopt recipes run llm/prefill``: two ranks read one prompt in chunks that take turns at the sums (ISO).

A Llama with random weights is split by tensor. The table has the largest difference from the logits of the whole model. Chunks
save time only behind a slow link. Xiao and Su, arXiv 2409.11155. Needs ``transformers``, and the extra ``split``.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
import transformers
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_dopt import ShardedStrategy
from lightning_dopt.contrib.inference import prefill
from lightning_dopt.lightning import LightningModule, Trainer

from ..._common.processes import on_ranks
from ..experiment import QUIET, Row, command


class Reader(LightningModule):
    """Predicts the logits of a prompt with each number of chunks."""

    def __init__(self, chunks: tuple[int, ...]) -> None:
        super().__init__()
        library: Any = transformers
        sizes = {"hidden_size": 64, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
        self.model, self.chunks = library.LlamaForCausalLM(library.LlamaConfig(vocab_size=256, **sizes)), chunks

    def predict_step(self, batch: Tensor, batch_idx: int) -> list[Tensor]:
        """Return the logits."""
        return [prefill(self.model, batch, count)[0] for count in self.chunks]


def _read(seed: int, length: int, chunks: tuple[int, ...], rank: int) -> list[Row]:
    torch.manual_seed(seed)
    module, prompts = Reader(chunks).eval(), torch.randint(256, (1, length))
    whole = module.model(prompts).logits.detach()
    trainer = Trainer(**{**QUIET, "devices": 2}, strategy=ShardedStrategy(split="tensor"))
    found: Any = trainer.predict(module, DataLoader(list(prompts)))  # type: ignore[arg-type]
    errors = [float((logits - whole).abs().max()) for logits in found[0]]
    return [{"chunks": str(count), "largest error": error} for count, error in zip(chunks, errors, strict=True)]


def compare(seed: int, length: int = 128, chunks: tuple[int, ...] = (1, 2, 4)) -> list[Row]:
    """Read a prompt of ``length`` random tokens with each number of ``chunks``."""
    return on_ranks(partial(_read, seed, length, chunks), 2)[0]


if __name__ == "__main__":
    command(compare, seeds=1)
