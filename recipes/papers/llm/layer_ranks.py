"""CR-Net's starting observation: how low is the rank of the difference between the outputs of adjacent blocks' layers?"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from itertools import pairwise
from pydoc_data.topics import topics
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.pretrained import causal_lm

from ...llm.finetune import pretrained

SHARES = torch.arange(1, 21) / 40
"""The ranks at which errors are measured, as shares of a layer's full rank."""
QUARTER = 9
"""The index of the paper's rank in :data:`SHARES`."""
STREAM = "output of the block"
"""The residual stream, which is measured beside the linear layers."""
_REFINEMENTS = 1


def errors(before: Tensor, output: Tensor, full: int) -> Tensor:
    """Return the relative errors of two approximations of ``output`` at each rank, shape (2, len(SHARES)).

    The first is its best approximation of that rank. The second is ``beta * before`` plus that of the difference, with the
    best ``beta`` found. The search aims at the paper's rank. It includes 0, so the second error never exceeds the first.
    """
    ranks = (SHARES * min(full, len(output))).round().long()
    before, output = before.double(), output.double()
    if output.shape[0] > output.shape[1]:
        before, output = before.T, output.T
    own, mixed, earlier = output @ output.T, output @ before.T, before @ before.T
    found = []
    for beta in (0.0, 1.0):
        for _ in range(1 + _REFINEMENTS):
            values, vectors = torch.linalg.eigh(own - beta * (mixed + mixed.T) + beta**2 * earlier)
            found.append(values.clamp(min=0).cumsum(0).flip(0)[ranks])
            # The low rank covers the largest directions anyway, so beta has to fit only the others.
            rest = vectors[:, : len(values) - ranks[QUARTER]]
            outside = rest @ rest.T
            beta = float((outside * mixed).sum() / (outside * earlier).sum().clamp(min=1e-12))
    return torch.stack([found[0], torch.stack(found).amin(0)]).sqrt() / output.norm()


def observe(name: str, tokens: int) -> dict[str, Tensor]:
    """Return the means of :func:`observe_pairs` over the blocks."""
    return {kind: found.mean(0) for kind, found in observe_pairs(name, tokens).items()}


@torch.no_grad()
def observe_pairs(name: str, tokens: int) -> dict[str, Tensor]:
    """Return :func:`errors` for each kind of linear layer and for :data:`STREAM`, stacked over the pairs of adjacent blocks.

    The text is English prose from Python's built-in help.
    """
    from transformers.pytorch_utils import Conv1D

    tokenization = pretrained.Tokenization.of(name)
    with pretrained.loading(name), causal_lm.bars_on_terminals_only():
        model = causal_lm.load(name).eval()
    depth = model.config.get_text_config().num_hidden_layers
    blocks = next((each for each in model.modules() if isinstance(each, nn.ModuleList) and len(each) == depth), ())
    if len(blocks) < 2:
        raise RefusalError(f"--model {name}: has no stack of at least two blocks")
    outputs: dict[str, list[Tensor]] = defaultdict(list)
    full = {}

    def keep(kind: str, layer: Any, inputs: Any, output: Any) -> None:
        if isinstance(output, tuple):
            output = output[0]
        # The first token has huge activations, which would make every layer look like rank one.
        outputs[kind].append(output.flatten(0, -2)[1:].clone())
        full[kind] = output.shape[-1] if kind == STREAM else min(layer.weight.shape)

    for block in blocks:
        block.register_forward_hook(partial(keep, STREAM))
        for kind, layer in block.named_modules():
            if isinstance(layer, nn.Linear | Conv1D):
                layer.register_forward_hook(partial(keep, kind))
    ids = tokenization.tokenizer(" ".join(topics["types"].split()), verbose=False)["input_ids"]
    model.base_model(torch.tensor([ids[: min(tokens, tokenization.max_context or tokens)]]))
    return {
        kind: torch.stack([errors(*pair, full[kind]) for pair in pairwise(found)])
        for kind, found in outputs.items()
        if len(found) == depth and len({each.shape for each in found}) == 1
    }
