"""``python -m benchmarks.lowrank.worth TEXT``: what low rank is worth against a narrow dense model of as many weights.

Costs are counted at the 1B shape of CR-Net's paper, on tensors without contents. Losses are those of a small model on a text file.
Each model gets the same search: the first seed chooses the learning rate, and whether the blocks get all or a quarter of it.
"""

from __future__ import annotations

import json
import statistics
import sys
import weakref
from argparse import Namespace
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from benchmarks import tables
from benchmarks.support.search import best_rate
from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.tensors import tensors
from lightning_dopt.lowrank import CRNet, recompute
from recipes.papers.llm import low_rank

MODELS = {"dense": 6e-3, "dense, narrow": 12e-3, "CR-Net": 6e-3, "CoLA": 24e-3}
"""Each with the rate at which its search begins."""
LARGE = Namespace(vocabulary=32_000, layers=24, heads=32, width=2048, hidden=5461, context=256, batch=64, rank=448)
SMALL = {"layers": 6, "heads": 4, "width": 64, "hidden": 172, "context": 64, "batch": 8, "rank": 0.25}
TRAINING = {"steps": 600, "warmup": 60, "val_batches": 48, "device": "cpu"}


class _Peak(TorchDispatchMode):
    """Follows the bytes of all tensors that are alive, with those of a model, and counts the FLOPs of linear layers."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.alive: weakref.WeakSet[Any] = weakref.WeakSet(weight.untyped_storage() for weight in model.parameters())
        self.most = 0
        self.flops = 0

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operation(*args, **kwargs or {})
        if operation.overloadpacket is torch.ops.aten.mm:
            self.flops += 2 * args[0].numel() * result.shape[1]
        self.alive.update(tensor.untyped_storage() for tensor in tensors(result))
        self.most = max(self.most, sum(storage.nbytes() for storage in self.alive))
        return result


def _fused_attention(*inputs: Tensor, is_causal: bool) -> Any:
    """Attention as a GPU computes it, without a matrix of scores."""
    return torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(*inputs, is_causal=is_causal)[0]


def costs(name: str) -> list[str]:
    """Return weights, FLOPs, memory and bytes of the large model in bfloat16, with its best way to recompute activations."""
    with torch.device("meta"):
        method = CRNet(recompute="inverse") if name == "CR-Net" else low_rank.METHODS[name]
        model = low_rank.make(method, LARGE, 0).bfloat16()
        tokens = torch.zeros(LARGE.batch, LARGE.context, dtype=torch.int64)
    if name != "CR-Net":
        for block in model.layers:
            block.forward = partial(checkpoint, block.forward, use_reentrant=False, preserve_rng_state=False)
    with (
        mock.patch.object(nn.functional, "scaled_dot_product_attention", _fused_attention),
        patched(recompute.Replay, use_inverse=lambda *_: True),  # which would read values
        _Peak(model) as peak,
    ):
        model(tokens).sum().backward()
    weights = sum(weight.numel() for weight in model.parameters())
    moments = 2 * 2 * weights
    flops = peak.flops / tokens.numel()
    return [
        f"{weights / 1e6:,.0f}",
        f"{flops / 1e9:.1f}",
        f"{(peak.most + moments) / 2**30:.1f}",
        f"{2 * weights / 1e9:.2f}",
    ]


def loss(name: str, text: tuple[Tensor, Tensor]) -> str:
    """Return the loss of the small model over three seeds, with the rate and the share that a fourth has chosen."""

    def train(seed: int, share: float, rate: float) -> float:
        args = Namespace(**SMALL, **TRAINING, factor_lr=share)
        return low_rank.train(low_rank.METHODS[name], rate, args, seed, text, args.steps)["loss"]

    found = {
        share: best_rate(partial(train, 0, share), MODELS[name] / (1 if share < 1 else 2)) for share in (1.0, 0.25)
    }
    share = min(found, key=lambda share: found[share][1])
    rate, _ = found[share]
    losses = [train(seed, share, rate) for seed in (1, 2, 3)]
    return f"{statistics.mean(losses):.3f} ± {statistics.stdev(losses):.3f} ({rate:g}, {share:g})"


def main() -> None:
    torch.set_num_threads(1)
    text = torch.frombuffer(bytearray(Path(sys.argv[1]).read_bytes()), dtype=torch.uint8)
    cut = len(text) * 9 // 10
    rows = []
    for name in MODELS:
        rows.append([name, *costs(name), loss(name, (text[:cut], text[cut:]))])
        print(*rows[-1], flush=True)
    columns = ["model", "1B: million weights", "1B: GFLOP per token", "1B: GiB", "1B: GB in a message", "small: loss"]
    spread = (
        "mean and standard deviation of three seeds; a fourth chose the rate and the share of the blocks, in brackets"
    )
    table = tables.Table(columns, rows, "python -m benchmarks.lowrank.worth tinyshakespeare/input.txt", "CPU", spread)
    (tables.RESULTS / "lowrank_worth.json").write_text(json.dumps(asdict(table), indent=1) + "\n")


if __name__ == "__main__":
    main()
