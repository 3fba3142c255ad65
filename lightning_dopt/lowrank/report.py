"""Tell the user what a conversion changes, and what it loses."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor, nn

from lightning_dopt._utils import user_code
from lightning_dopt.lowrank.choice import Conversion
from lightning_dopt.lowrank.grass import GrassLinear
from lightning_dopt.lowrank.lora import lora_layers
from lightning_dopt.lowrank.method import Factors, Method
from lightning_dopt.lowrank.products import WeightFactors

Layout = tuple[tuple[str, int], ...]
FAR = 0.25
"""The mean relative error of approximated weights from which on it is worth a warning."""


@torch.no_grad()
def relative_error(approximation: Tensor, weight: Tensor) -> float:
    """Return the norm of the difference, against that of the weight."""
    size = float(weight.float().norm())
    return float((approximation.float() - weight.float()).norm()) / size if size else 0.0


def warn_if_far(errors: Sequence[float], advice: str) -> None:
    """Warn if the plain SVD has changed the weights much."""
    if errors and (mean := sum(errors) / len(errors)) > FAR:
        user_code.warn_on_first_rank(
            f"LowRank: the SVD changes the weights by {mean:.0%} of their norm, which can ruin a pretrained model; {advice}"
        )


def factors_of(model: nn.Module) -> Iterator[nn.Parameter]:
    """Yield the thin matrices of a converted model."""
    for module in model.modules():
        if isinstance(module, Factors | WeightFactors):
            yield from (module.a, module.b)
        elif isinstance(module, GrassLinear):
            yield module.change
    for layer in lora_layers(model).values():
        yield from (*layer.lora_A.parameters(), *layer.lora_B.parameters())


def in_place_of_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return the factors of a converted model and what belongs to them, such as a support, by their names."""
    found = set(map(id, factors_of(model)))
    for layer in model.modules():
        if isinstance(layer, Factors):
            found |= {id(each) for each in (*layer.parameters(), *layer.buffers()) if each is not layer.bias}
        elif isinstance(layer, GrassLinear):
            found.add(id(layer.rows))
    named = (*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False))
    return {name: tensor for name, tensor in named if id(tensor) in found}


def count(weights: Iterable[nn.Parameter]) -> int:
    """Return the elements of some weights."""
    return sum(weight.numel() for weight in weights if not nn.parameter.is_lazy(weight))


def layouts(model: nn.Module) -> dict[str, Layout]:
    """Return the names and sizes of the weights in each part of a model."""
    parts = model.named_modules()
    return {path: tuple((name, count([each])) for name, each in part.named_parameters()) for path, part in parts}


def summary(
    model: nn.Module, before: int, made: Sequence[Conversion], method: Method, init: str | None, kept: int
) -> str:
    """Return one line about a conversion of a model that had ``before`` weights, and ``kept`` merged layers."""
    layers = sum(rank > 0 for each in made for rank in each["layers"].values())
    plain = sum(len(each["plain"]) for each in made)
    name = type(method).__name__
    kinds = f"{layers} {name} layers"
    if plain and name != "Factored":
        kinds = f"{layers - plain} {name} layers and {plain} with plain factors"
    start = "start from the SVD of their weights" if init == "svd" else "start from scratch"
    if method.keeps_weights or 0 < layers <= kept:
        start = "keep their weights"
    elif kept:
        start += f", except for {kept} that keep their weights"
    line = f"LowRank: {before:,} weights are now {count(model.parameters()):,}"
    trained = count(weight for weight in model.parameters() if weight.requires_grad)
    if trained < count(model.parameters()):
        line += f", of which {trained:,} train"
    line += f"; {kinds} {start}"
    for part, size in _dense_parts(model).most_common(1):
        line += f"; the largest part left dense is {part} ({size:,})"
    return line


def _dense_parts(model: nn.Module) -> Counter[str]:
    """Count the weights outside the converted layers, with those of the same name in all blocks together."""
    layers = [module for module in model.modules() if isinstance(module, Factors | WeightFactors | GrassLinear)]
    converted = {id(weight) for layer in (*layers, *lora_layers(model).values()) for weight in layer.parameters()}
    parts: Counter[str] = Counter()
    for name, weight in model.named_parameters():
        if id(weight) not in converted:
            parts[re.sub(r"\.\d+\.(block\.)?", ".*.", name).removesuffix(".weight")] += count([weight])
    return parts
