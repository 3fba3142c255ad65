"""Give an optimizer that was made for the dense model the parameters that have replaced its weights."""

from __future__ import annotations

import weakref
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lightning_dopt._utils.tensors import leaves
from lightning_dopt.lowrank.matrices import without_wrappers


class Successors:
    """The new parameters of each converted weight. It keeps no dense weight alive.

    Args:
        model: The model before its conversion.
    """

    def __init__(self, model: nn.Module) -> None:
        self._dense = {without_wrappers(name): weakref.ref(weight) for name, weight in model.named_parameters()}
        self._new: dict[str, dict[str, nn.Parameter]] = {}
        self._kept: set[int] = set()

    def __reduce__(self) -> tuple[Any, ...]:
        # Weak references cannot be pickled with their callback.
        return Successors, (nn.Module(),)

    def find(self, model: nn.Module) -> None:
        """Look at the model after its conversion."""
        before = {id(reference()) for reference in self._dense.values()}
        self._kept = {id(weight) for weight in model.parameters()}
        for name, weight in model.named_parameters():
            if weight.requires_grad and id(weight) not in before:
                self._new.setdefault(self._predecessor(name), {})[name] = weight
        self._dense = {name: reference for name, reference in self._dense.items() if name in self._new}

    def _predecessor(self, name: str) -> str:
        path = without_wrappers(name)
        while path := path.rpartition(".")[0]:
            for candidate in (f"{path}.weight", path.removesuffix("_factors")):
                if candidate in self._dense:
                    return candidate
        return ""

    def put_into(self, made: Any) -> None:
        """Update the optimizers without state in a result of ``configure_optimizers``."""
        for optimizer in leaves(made):
            if isinstance(optimizer, Optimizer) and not optimizer.state:
                self._update(optimizer)

    def _update(self, optimizer: Optimizer) -> None:
        held = {id(weight) for group in optimizer.param_groups for weight in group["params"]}
        new_of = {
            id(reference()): self._new[name]
            for name, reference in self._dense.items()
            if held.isdisjoint(map(id, self._new[name].values()))
        }
        for group in optimizer.param_groups:
            if new_of.keys().isdisjoint(map(id, group["params"])):
                continue
            names = group.get("param_names") or [""] * len(group["params"])
            entries = []
            for name, weight in zip(names, group["params"], strict=True):
                # LoRA keeps the weight, and freezes it.
                if id(weight) not in new_of or id(weight) in self._kept:
                    entries.append((name, weight))
                entries += new_of.get(id(weight), {}).items()
            group["params"][:] = [weight for _, weight in entries]
            if "param_names" in group:
                group["param_names"][:] = [name for name, _ in entries]
