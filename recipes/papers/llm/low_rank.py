"""Build and train a LLaMA-style model with each low-rank method, at the number of parameters that CR-Net has."""

from __future__ import annotations

import argparse
import math
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.lowrank import CoLA, CRNet, Diagonal, Factored, LoRA, SLTrain, convert
from lightning_dopt.lowrank.method import Factors
from lightning_dopt.optim import GaLore

from ...llm import Llama
from ...llm.model import warmup_cosine

_AT_ONCE = 64
"""Larger batches are accumulated from parts of this size."""
METHODS: dict[str, Any] = {
    "dense": None,
    "dense, narrow": "narrow",
    "CR-Net": CRNet(),
    "CR-Net, ranks by layer": "middle",
    "CR-Net, beta fixed": CRNet(learn_beta=False),
    "plain low rank": Factored(),
    "plain, first block dense": Factored(first_dense=True),
    "diagonal": Diagonal(),
    "CoLA": CoLA(),
    "SLTrain": SLTrain(),
    "LoRA": LoRA(),
    "GaLore": "galore",
}


def make(method: Any, args: argparse.Namespace, seed: int) -> Llama:
    """Create the model for a value of :data:`METHODS`."""
    torch.manual_seed(seed)
    shape = {"n_layer": args.layers, "n_head": args.heads, "n_embd": args.width, "hidden": args.hidden}
    model = Llama(vocabulary=getattr(args, "vocabulary", 256), context=args.context, **shape)
    if method is None or method == "galore":
        return model
    if isinstance(method, (CRNet, LoRA)):
        convert(model, method, "layers", rank=args.rank, init="random")
        return model
    budget = sum(p.numel() for p in make(CRNet(), args, seed).parameters())
    if method == "narrow":
        return narrow(budget, budget / sum(p.numel() for p in model.parameters()), args)
    if method == "middle":
        convert(model, CRNet(), "layers", budget=budget, profile="middle", init="random")
    else:
        convert(model, method, "layers", budget=budget, init="random")
    return model


def narrow(budget: int, share: float, args: argparse.Namespace) -> Llama:
    """A dense model of the same depth with at most ``budget`` parameters, a ``share`` of those of the wide one."""
    unit = 2 * args.heads
    width = unit * round(args.width * math.sqrt(share) / unit)
    with_hidden = partial(Llama, getattr(args, "vocabulary", 256), args.layers, args.heads, width, context=args.context)
    left = budget - sum(p.numel() for p in with_hidden(1).parameters())
    return with_hidden(1 + left // (3 * width * args.layers))


def optimizer_of(model: Llama, method: Any, lr: float, args: argparse.Namespace) -> torch.optim.Optimizer:
    """Return AdamW, or GaLore for the matrices of the blocks.

    Low-rank factors get ``args.factor_lr`` times ``lr``. So do the matrices in the blocks of a dense model, for a fair comparison.
    """
    trained = [p for p in model.parameters() if p.requires_grad]
    if method != "galore":
        factors = {id(p) for layer in model.modules() if isinstance(layer, Factors) for p in (layer.a, layer.b)}
        factors = factors or {id(p) for p in model.layers.parameters() if p.dim() == 2}
        thin = {"params": [p for p in trained if id(p) in factors], "lr": lr * getattr(args, "factor_lr", 1.0)}
        others = {"params": [p for p in trained if id(p) not in factors]}
        return torch.optim.AdamW([others, thin], lr=lr, weight_decay=0.0, fused=True)
    inner = {id(p) for block in model.layers for p in block.parameters()}
    groups = [{"params": [p for p in trained if id(p) in inner]}]
    groups.append({"params": [p for p in trained if id(p) not in inner], "rank": 10**9})
    return GaLore(groups, lr=lr, rank=round(args.rank * args.width), every=200, scale=0.25)


def batches(data: Tensor, args: argparse.Namespace, seed: int) -> Callable[[], Tensor]:
    """Return a function that draws a batch of windows."""
    generator, offsets = torch.Generator().manual_seed(seed), torch.arange(args.context + 1)

    def draw() -> Tensor:
        starts = torch.randint(len(data) - args.context - 1, (args.batch,), generator=generator)
        places = (starts[:, None] + offsets).numpy()
        return torch.from_numpy(data.numpy()[places].astype("int64"))  # torch cannot index unsigned types

    return draw


def train(
    method: Any,
    lr: float,
    args: argparse.Namespace,
    seed: int,
    text: tuple[Tensor, Tensor],
    steps: int,
    curve: dict[int, float] | None = None,
) -> dict[str, float]:
    """Train one model; the validation loss and the median of the processor time of a step. ``curve`` gets losses by step."""
    model = make(method, args, seed).to(args.device)
    optimizer = optimizer_of(model, method, lr, args)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: warmup_cosine(t, args.warmup, args.steps))
    draw, times = batches(text[0], args, seed), []
    for step in range(1, steps + 1):
        start = time.process_time()
        optimizer.zero_grad()
        for part in draw().split(_AT_ONCE):
            (model._loss(part.to(args.device)) * (len(part) / args.batch)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        schedule.step()
        times.append(time.process_time() - start)
        if curve is not None and step % max(1, steps // 5) == 0:
            curve[step] = _validate(model, text[1], args)
    return {"loss": _validate(model, text[1], args), "seconds": statistics.median(times)}


@torch.no_grad()
def _validate(model: Llama, text: Tensor, args: argparse.Namespace) -> float:
    model.eval()
    held_out = batches(text, args, 0)  # the same for all
    parts = [part for _ in range(args.val_batches) for part in held_out().split(_AT_ONCE)]
    total = sum(model._loss(part.to(args.device)).item() * len(part) for part in parts)
    model.train()
    return total / (args.val_batches * args.batch)
