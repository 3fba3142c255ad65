"""``python -m benchmarks.lowrank.worth``: the costs of low-rank models, and of a narrow dense model of as many weights.

They are counted at the 1B shape of CR-Net's paper, on tensors without contents.
"""

from __future__ import annotations

import json
import weakref
from argparse import Namespace
from dataclasses import asdict
from functools import partial
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from benchmarks import tables
from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.tensors import tensors
from lightning_dopt.lowrank import CRNet, recompute
from recipes.papers.llm import low_rank

MODELS = ("dense", "dense, narrow", "plain low rank", "diagonal", "CR-Net", "CoLA")
LARGE = Namespace(vocabulary=32_000, layers=24, heads=32, width=2048, hidden=5461, context=256, batch=64, rank=448)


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


def main() -> None:
    rows = [[name, *costs(name)] for name in MODELS]
    columns = ["model", "million weights", "GFLOP per token", "GiB", "GB in a message"]
    table = tables.Table(columns, rows, "python -m benchmarks.lowrank.worth", "none", "counted, so there is none")
    print(table.markdown())
    (tables.RESULTS / "lowrank_worth.json").write_text(json.dumps(asdict(table), indent=1) + "\n")


if __name__ == "__main__":
    main()
