"""Compare the experts of a layer, called as a split calls them, with the whole layer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils import probe as _probe
from lightning_dopt._utils.tensors import wide

from .dispatch import own_part
from .layers import tables_with

_EXPERTS, _TOKENS = 4, 256
"""The size of the comparison; all experts of a layer may not fit on a device."""


@torch.no_grad()
def problem(
    experts: Any, forward: Callable[..., Tensor], tokens: Tensor, choices: Tensor, weights: Tensor
) -> str | None:
    """Return what a split would change in a layer, or ``None``. Nothing is sent, and all ranks find the same.

    Args:
        experts: The module.
        forward: Its own method, which takes the module first.
        tokens: Hidden states of a real call, which also gives the other two.
        choices: Their experts.
        weights: The weights of these choices.
    """
    device, chosen = tokens.device, choices.shape[1]
    count = min(experts.num_experts, max(_EXPERTS, chosen))
    scores = _probe.random(torch.Size([_TOKENS, count]), torch.float32, device, 0)
    scores[:, 0] += 2.0  # a limit on the tokens of an expert shows only under an uneven load
    choices = scores.topk(min(chosen, count)).indices.to(choices.dtype)

    def compare(dtype: Callable[[torch.dtype], torch.dtype], precise: bool) -> bool:
        own = dict(experts.named_parameters(remove_duplicate=False))
        table = {
            key: _probe.random_weight(torch.Size([count, *p.shape[1:]]), dtype(p.dtype), device, 3 + k)
            for k, (key, p) in enumerate(own.items())
        }
        x = _probe.random(torch.Size([_TOKENS, tokens.shape[1]]), dtype(tokens.dtype), device, 1)
        shares = _probe.random(choices.shape, dtype(weights.dtype), device, 2).sigmoid()

        def some(first: int, last: int) -> Callable[..., Tensor]:
            def call(*inputs: Tensor) -> Tensor:
                cut = {key: value[first:last] for key, value in table.items()}
                with _probe.probing(experts, device, tables_with(experts, cut), precise):
                    experts.num_experts = last - first
                    return forward(experts, *inputs)

            return call

        whole = some(0, count)(x.clone(), choices, shares)
        halves = ((0, count // 2), (count // 2, count))
        parts = [own_part(some(a, b), b - a, x, choices.long() - a, shares) for a, b in halves if b > a]
        return bool(_probe.wrong_rows(whole, sum(parts[1:], parts[0]), coarse=not precise).any())

    try:
        try:
            differs = compare(wide, True)
        except RuntimeError:
            if not _probe.is_coarse(device, tokens.dtype):
                raise
            differs = compare(lambda dtype: dtype, False)  # grouped products on CUDA have no float32
    except Exception as error:
        return f"fails when it has only some experts ({_probe.failure(error)})"
    return "gives another result when each rank computes the choices of its own experts" if differs else None
