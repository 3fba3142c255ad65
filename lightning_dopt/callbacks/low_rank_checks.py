"""Other code that knows the dense model: moving averages with a copy of it, and optimizers that select its weights by name."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import ModuleType
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt.lightning import LightningModule, ModelParallelStrategy, Trainer, rank_zero_warn
from lightning_dopt.lowrank._private import set_factor_loader
from lightning_dopt.lowrank.convert import conversions
from lightning_dopt.lowrank.forms import FactorLoader
from lightning_dopt.lowrank.in_checkpoints import can_merge
from lightning_dopt.lowrank.matrices import joined
from lightning_dopt.lowrank.merged import OF_TORCH
from lightning_dopt.lowrank.merging import low_rank_layers
from lightning_dopt.lowrank.report import Layout, in_place_of_weights, layouts
from lightning_dopt.strategies.base.whole import WholeModel

_AVERAGES = {"WeightAveraging", "StochasticWeightAveraging"}


def has_flat_shards(trainer: Any) -> bool:
    """Return whether a Trainer has Lightning's ``FSDPStrategy``."""
    return any(kind.__name__ == "FSDPStrategy" for kind in type(trainer.strategy).__mro__)


def has_shards(trainer: Any) -> bool:
    """Return whether a Trainer divides each matrix between its ranks."""
    return isinstance(trainer.strategy, ModelParallelStrategy) or has_flat_shards(trainer)


def has_gradients(trainer: Any) -> bool:
    """Return whether the strategy of a Trainer runs backward passes."""
    return all(kind.__name__ != "ZerothOrderStrategy" for kind in type(trainer.strategy).__mro__)


def is_split(trainer: Any) -> bool:
    """Return whether the ranks of a Trainer have only parts of the model."""
    return isinstance(trainer.strategy, WholeModel) or has_shards(trainer)


def is_average(callback: Any) -> bool:
    """Return whether a callback is one of Lightning's moving averages."""
    return any(kind.__name__ in _AVERAGES for kind in type(callback).__mro__)


def _held_by(owner: Any, depth: int = 3) -> Iterator[Any]:
    """Yield an object and what it holds in attributes and containers, short of Lightning's and an optimizer's state."""
    yield owner
    members: Any = getattr(owner, "__dict__", {}).values()
    if isinstance(owner, nn.Module):
        attributes = [each for part in owner.modules() for name, each in vars(part).items() if name not in OF_TORCH]
        members = [*owner.parameters(), *owner.buffers(), *attributes]
    elif isinstance(owner, dict | list | tuple):
        members = owner.values() if isinstance(owner, dict) else owner
    if depth and not isinstance(owner, Trainer | Optimizer | ModuleType | type):
        for member in members:
            yield from _held_by(member, depth - 1)


def adapt_copies(trainer: Any, module: LightningModule, before: dict[str, Layout]) -> None:
    """Let Lightning's averaging callbacks copy the converted module, and other copies of the dense one load its factors.

    Args:
        trainer: Has the callbacks.
        module: Has just been converted.
        before: The layouts of its parts before that.
    """
    for callback in filter(is_average, trainer.callbacks):
        callback.setup(trainer, module, "fit")
    originals = {before.get(each["blocks"]): each for each in conversions(module) if any(each["layers"].values())}
    holders = [each for each in _held_by([module, *trainer.callbacks], depth=4) if isinstance(each, nn.Module)]
    copies = [(each, path, layout) for each in holders for path, layout in layouts(each).items() if layout in originals]
    for holder, path, layout in copies:
        if can_merge([originals[layout]]):
            for name, layer in low_rank_layers(module.get_submodule(originals[layout]["blocks"])).items():
                set_factor_loader(holder.get_submodule(joined(path, name)), FactorLoader(layer))
    for holder, path, _ in copies[:1]:
        rank_zero_warn(
            f"LowRank: {type(holder).__name__} has a dense copy of converted layers, {path}; if that is a moving average, let it "
            "equal its original before the fit, or make it in on_fit_start"
        )


def without_optimizer(module: nn.Module, optimizers: Sequence[Optimizer]) -> dict[str, Tensor]:
    """Return the factors that no optimizer has, by their names."""
    held = {id(weight) for each in optimizers for group in each.param_groups for weight in group["params"]}
    # A stage of a pipeline has only the shapes of the others.
    factors = {name: each for name, each in in_place_of_weights(module).items() if each.numel() and not each.is_meta}
    return {name: each for name, each in factors.items() if isinstance(each, nn.Parameter) and id(each) not in held}
