"""Turn low-rank layers into the dense layers that they have replaced."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from lightning_dopt._utils.products import matmul
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import notes, products
from lightning_dopt.lowrank.crnet import CrossBlock
from lightning_dopt.lowrank.cross_layer import FirstLinear
from lightning_dopt.lowrank.grass import GrassLinear
from lightning_dopt.lowrank.lora import lora_layers
from lightning_dopt.lowrank.method import RECORD, FactoredLinear, Factors, replace_layer


def merge(model: nn.Module) -> nn.Module:
    """Merge low-rank layers into the layers that they were, in place: for all methods but CR-Net and CoLA.

    The result computes the same up to rounding and has the module names of the model before ``convert``.

    Args:
        model: Converted by one of these methods.

    Returns:
        The model.

    Raises:
        ValueError: a layer that is not equivalent to a dense weight (CR-Net and CoLA), or no low-rank layers.
    """
    for path, module in model.named_modules():
        if isinstance(module, Factors) and not hasattr(type(module), "weight"):
            raise RefusalError(f"merge: {path} is a {type(module).__name__}, which is not equivalent to one matrix")
    # A conversion may have found nothing to shrink.
    if not (low_rank_layers(model) or any(RECORD in vars(module) for module in model.modules())):
        raise RefusalError(f"merge: {type(model).__name__} has no low-rank layers")
    make_dense(model)
    return model


def low_rank_layers(model: nn.Module) -> dict[str, nn.Module]:
    """Return the layers that have factors in place of a weight, under all their paths, without those that lie in another."""
    kinds = (Factors, GrassLinear, *map(type, lora_layers(model).values()))
    parts = model.named_modules(remove_duplicate=False)
    found = {path: part for path, part in parts if isinstance(part, kinds) or products.factored(part)}
    inside = tuple(f"{path}." for path in found)
    return {path: layer for path, layer in found.items() if not path.startswith(inside)}


@torch.no_grad()
def make_dense(model: nn.Module) -> None:
    """Give a model its dense layers. One that equals no matrix only gets the right shape."""
    for path, layer in lora_layers(model).items():
        base = layer.get_base_layer()
        base.weight = nn.Parameter(base.weight.clone())  # the caller may keep the frozen one
        layer.merge()
        replace_layer(model, path, base.requires_grad_())
    # Inner modules come first, since their paths lead through the wrappers of blocks.
    for path, module in reversed(list(model.named_modules())):
        if isinstance(module, Factors | GrassLinear | FirstLinear):
            replace_layer(model, path, _dense(module))
        elif products.factored(module):
            products.multiply_out(module)
        elif isinstance(module, CrossBlock):
            replace_layer(model, path, module.block)
        if vars(module).pop(RECORD, {}).get("frozen"):
            module.requires_grad_(False)
        notes.remove_from(module)


def _dense(module: Any) -> nn.Module:
    if hasattr(module, "weight") and not isinstance(module, FactoredLinear):
        weight = module.weight
    else:
        weight = matmul(module.a.T, module.b.T) if module.transposed else matmul(module.b, module.a)
    layer: Any
    with torch.device("meta"):
        if module.transposed:
            from transformers.pytorch_utils import Conv1D

            layer = Conv1D(module.out_features, module.in_features)  # type: ignore[no-untyped-call]
        else:
            layer = nn.Linear(module.in_features, module.out_features)
    layer.weight = nn.Parameter(weight.contiguous())
    layer.bias = module.bias
    return layer.train(module.training)
