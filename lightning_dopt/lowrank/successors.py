"""Give an optimizer that was made for the dense model the parameters that have replaced its weights."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lightning_dopt._utils.tensors import leaves
from lightning_dopt.lowrank.matrices import Matrix


class Successors:
    """The new parameters of each converted weight. It keeps no dense weight alive.

    Args:
        model: The model before its conversion.
        ranks: The rank of each layer that will be converted, by its path.
    """

    def __init__(self, model: nn.Module, ranks: dict[str, int]) -> None:
        self._dense = {path: weakref.ref(Matrix.at(model, path).weight) for path, rank in ranks.items() if rank}
        self._new: dict[str, dict[str, nn.Parameter]] = {}
        self._names: dict[int, str] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        # Weak references cannot be pickled with their callback.
        return Successors, (nn.Module(), {})

    def find(self, model: nn.Module) -> None:
        """Look at the model after its conversion."""
        self._names = {id(weight): name for name, weight in model.named_parameters()}
        for path in self._dense:
            own = [each for name, each in Matrix.at(model, path).factors.named_parameters() if "bias" not in name]
            self._new[path] = {self._names[id(each)]: each for each in own if each.requires_grad}

    def configure_optimizers(self, configure: Callable[[], Any]) -> Any:
        """Call the module's method of this name, and update the optimizers without state that it returns."""
        made = configure()
        for optimizer in leaves(made):
            if isinstance(optimizer, Optimizer) and not optimizer.state:
                self._update(optimizer)
        return made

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
                if id(weight) not in new_of or id(weight) in self._names:
                    entries.append((name, weight))
                entries += new_of.get(id(weight), {}).items()
            group["params"][:] = [weight for _, weight in entries]
            if "param_names" in group:
                group["param_names"][:] = [name for name, _ in entries]
