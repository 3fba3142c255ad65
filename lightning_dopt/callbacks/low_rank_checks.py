"""Other code that knows the dense model: moving averages with a copy of it, and optimizers that select its weights by name."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lightning_dopt.lightning import LightningModule, ModelParallelStrategy, rank_zero_warn
from lightning_dopt.lowrank.convert import conversions
from lightning_dopt.lowrank.lost_writes import LostWrites
from lightning_dopt.lowrank.report import factors_of, layout

_AVERAGES = {"WeightAveraging", "StochasticWeightAveraging"}
Layout = tuple[tuple[str, int], ...]


def has_flat_shards(trainer: Any) -> bool:
    """Return whether a Trainer has Lightning's ``FSDPStrategy``."""
    return any(kind.__name__ == "FSDPStrategy" for kind in type(trainer.strategy).__mro__)


def has_shards(trainer: Any) -> bool:
    """Return whether a Trainer divides each matrix between its ranks."""
    return isinstance(trainer.strategy, ModelParallelStrategy) or has_flat_shards(trainer)


def layouts(model: nn.Module) -> dict[str, Layout]:
    """Return the names and sizes of the weights in each list of a model."""
    lists = {path: each for path, each in model.named_modules() if isinstance(each, nn.ModuleList | nn.Sequential)}
    return {path: layout(each) for path, each in lists.items()}


def renew_averages(trainer: Any, module: LightningModule, before: dict[str, Layout]) -> None:
    """Let Lightning's averaging callbacks copy the converted module, and warn of other copies of the dense one.

    Args:
        trainer: Has the callbacks.
        module: Has just been converted.
        before: Its :func:`layouts` before that.
    """
    holders: list[tuple[str, nn.Module]] = [(type(module).__name__, module)]
    for callback in trainer.callbacks:
        copies = [value for value in vars(callback).values() if isinstance(value, nn.Module) and value is not module]
        if copies and _AVERAGES & {kind.__name__ for kind in type(callback).__mro__}:
            callback.setup(trainer, module, "fit")
        else:
            holders += [(type(callback).__name__, copy) for copy in copies]
    dense = {before.get(each["blocks"]) for each in conversions(module) if any(each["layers"].values())}
    for owner, holder in holders:
        if path := next((path for path, found in layouts(holder).items() if found in dense), None):
            rank_zero_warn(
                f"LowRank: {owner} has a dense copy of converted layers, {path}; if that is a moving average, make the copy after "
                "calling lowrank.convert yourself, or in on_fit_start"
            )
            return


def warn_of_lost_writes(writes: LostWrites | None) -> None:
    """Warn if the user's code has changed a product of factors."""
    if writes is not None and writes.any():
        rank_zero_warn(
            "LowRank: your code has written into the weight of a converted layer, which has no effect, since that weight is "
            "computed from factors; leave the layer out with targets="
        )


class FirstStep:
    """Finds the factors that the first step does not train.

    Args:
        step: The steps that are complete before it.
    """

    def __init__(self, step: int) -> None:
        self.step = step
        self._with_gradient: set[int] = set()

    def note_gradients(self, module: nn.Module) -> None:
        """Look at the gradients before an optimizer steps."""
        self._with_gradient |= {id(weight) for weight in module.parameters() if weight.grad is not None}

    def check(self, module: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        """Warn of factors without an optimizer, and of those without a gradient."""
        factors = {id(each) for each in factors_of(module) if each.requires_grad and each.numel() and not each.is_meta}
        names = {id(weight): name for name, weight in module.named_parameters() if id(weight) in factors}
        held = {
            id(weight) for optimizer in optimizers for group in optimizer.param_groups for weight in group["params"]
        }
        if missed := [name for key, name in names.items() if key not in held]:
            rank_zero_warn(
                f"LowRank: {len(missed)} of {len(names)} factors are in no optimizer and stay untrained, such as {missed[0]}; "
                "include them where configure_optimizers selects weights by their names or layers"
            )
        idle = [name for key, name in names.items() if key in held and key not in self._with_gradient]
        # Some strategies train without any gradient.
        if idle and self._with_gradient:
            rank_zero_warn(
                f"LowRank: {len(idle)} of {len(names)} factors had no gradient in the first step, such as {idle[0]}; unless the "
                "model skips that layer only now and then, leave it out with targets="
            )
