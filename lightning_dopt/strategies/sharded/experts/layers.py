"""Find the experts of a model."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from torch import nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.products import WeightFactors


def find_experts(owner: str, model: nn.Module) -> dict[str, Any]:
    """Return the modules that each hold all experts of a layer, by name.

    As in transformers 5, such a module has ``num_experts``, weights that are stacked along their first axis, and is called with
    the tokens, the numbers of their chosen experts, and the weights of these choices.

    Raises:
        ValueError: there is none.
    """
    found = {name: part for name, part in model.named_modules() if _holds_experts(part)}
    if not found:
        raise RefusalError(
            f"{owner}: {type(model).__name__} has no mixture with stacked experts, as Mixtral and Qwen3-MoE have since "
            "transformers 5"
        )
    return found


def arguments(experts: nn.Module, args: Any, kwargs: Any) -> tuple[Any, ...]:
    """Return the tokens, choices and weights of a call of experts."""
    return inspect.signature(experts.forward).bind(*args, **kwargs).args if kwargs else tuple(args)


def tables_with(experts: nn.Module, weights: Mapping[str, Any]) -> dict[nn.Module, dict[str, Any]]:
    """Return the tables of parameters of experts and of their factors, with other tensors under the same names."""
    tables: dict[nn.Module, dict[str, Any]] = {part: dict(part._parameters) for part in _parts(experts)}
    for path, weight in weights.items():
        part, _, name = path.rpartition(".")
        tables[experts.get_submodule(part)][name] = weight
    return tables


def _parts(experts: nn.Module) -> list[nn.Module]:
    return [experts, *(child for child in experts.children() if isinstance(child, WeightFactors))]


def _holds_experts(module: nn.Module) -> bool:
    count = getattr(module, "num_experts", None)
    weights = [weight for part in _parts(module) for weight in part.parameters(recurse=False)]
    return (
        isinstance(count, int)
        and any(weight.dim() == 3 for weight in weights)
        and all(weight.shape[:1] == (count,) for weight in weights)
        and len(weights) == len([*module.parameters(), *module.buffers()])
        and len(inspect.signature(module.forward).parameters) == 3
    )
