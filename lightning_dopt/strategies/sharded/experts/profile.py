"""Choose the number of chunks by timing a layer of experts."""

from __future__ import annotations

import time
from dataclasses import replace

import torch
from torch import Tensor

from lightning_dopt._utils.tensors import synchronize

from .dispatch import LABEL, Dispatch

CANDIDATES = (1, 2, 4, 8)
REPEATS = 2
_MARGIN = 0.97
"""More chunks must take less than this share of the time of fewer: a smaller difference is noise."""


def profile(layer: Dispatch, tokens: Tensor, choices: Tensor, weights: Tensor) -> dict[int, float]:
    """Time the forward and backward pass of a layer with each number of chunks. Collective.

    Args:
        layer: With detached weights, which get gradients.
        tokens: Hidden states of a real call.
        choices: Chosen experts of that call.
        weights: Routing weights of that call.

    Returns:
        The seconds of the slowest rank in the fastest repetition, equal on all ranks.

    Source: Pan et al., "FSMoE", arXiv 2501.10714. There fitted models of time choose a number for each pass.
    """
    seconds = []
    with torch.autograd.graph.saved_tensors_hooks(Tensor.detach, Tensor.detach):  # hidden from activation checkpointing
        for chunks in CANDIDATES * REPEATS:
            timed = replace(layer, chunks=chunks, label=f"{LABEL}/profile")
            inputs = [x.detach().requires_grad_(x.requires_grad) for x in (tokens, choices, weights)]
            # A barrier, or the wait for a late rank would be timed.
            layer.world.all_reduce_max(tokens.new_zeros(1, dtype=torch.int32), timed.label).wait()
            start = _now(tokens.device)
            output = timed(*inputs)
            torch.autograd.backward(output, output.detach())
            seconds.append(_now(tokens.device) - start)
    slowest = layer.world.all_reduce_max(torch.tensor(seconds, device=tokens.device), f"{LABEL}/profile").wait()
    return dict(zip(CANDIDATES, slowest.view(REPEATS, -1).amin(0).tolist(), strict=True))


def fastest(seconds: dict[int, float]) -> int:
    """Return the smallest number of chunks that no other one clearly beats."""
    return min(chunks for chunks, time_taken in seconds.items() if _MARGIN * time_taken <= min(seconds.values()))


def _now(device: torch.device) -> float:
    synchronize(device)
    return time.perf_counter()
