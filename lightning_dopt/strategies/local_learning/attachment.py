"""Auxiliary heads in a LightningModule: what they need from its optimizer, its checkpoints and its training step."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn
from torch.optim import LBFGS, Optimizer
from torchmetrics import Metric

from lightning_dopt._utils.patch import patch
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, Trainer, _private
from lightning_dopt.strategies.local_learning.heads import Heads
from lightning_dopt.strategies.pipeline.runtime import Replay

State = dict[str, Any]
Undo = Callable[[], object]


def check_step(owner: str, module: LightningModule) -> None:
    """Refuse a module whose ``training_step`` cannot be run in parts."""
    kind = type(module).__name__
    if not module.automatic_optimization:
        raise RefusalError(f"{owner}: {kind} optimizes by hand, but a step in parts needs automatic optimization")
    if "dataloader_iter" in inspect.signature(module.training_step).parameters:
        raise RefusalError(f"{owner}: {kind}.training_step takes an iterator; it must take a batch")
    if _private.is_compiled(module):
        raise RefusalError(f"{owner}: {kind} is compiled, but its step is run in parts; compile its layers")


def attached(module: LightningModule, heads: Heads) -> Undo:
    """Add heads to a module, and to the end of the last parameter group of the optimizer that it will make.

    Returns:
        A function that undoes this; the optimizer keeps them.
    """
    module.add_module(Heads.NAME, heads)
    configure = module.configure_optimizers

    @functools.wraps(configure)
    def configure_optimizers() -> Any:
        module._modules.pop(Heads.NAME)
        try:
            made = configure()
        finally:
            module._modules[Heads.NAME] = heads
        for optimizer in _optimizers(made):
            if isinstance(optimizer, LBFGS):
                raise RefusalError("local learning: LBFGS needs one loss; use another optimizer")
            optimizer.param_groups[-1]["params"].extend(heads.parameters())
        return made

    undo = patch(module, configure_optimizers=configure_optimizers)

    def remove() -> None:
        undo()
        module._modules.pop(Heads.NAME, None)

    return remove


def _optimizers(made: Any) -> Iterator[Optimizer]:
    """The optimizers in what ``configure_optimizers`` returned."""
    if isinstance(made, Optimizer):
        yield made
    elif isinstance(made, Mapping):
        yield from _optimizers(made.get("optimizer"))
    elif isinstance(made, list | tuple):
        for entry in made:
            yield from _optimizers(entry)


def take_optimizer_state(checkpoint: State, heads: Heads) -> State:
    """Remove the heads from the optimizer's state in a checkpoint, which is then that of the plain module. Returns their state."""
    count = len(list(heads.parameters()))
    if not count or not checkpoint.get("optimizer_states"):
        return {}
    first, *others = checkpoint["optimizer_states"]
    *groups, last = first["param_groups"]
    numbers = set(last["params"][-count:])
    rest = {k: v for k, v in first["state"].items() if k not in numbers}
    last = {**last, "params": last["params"][:-count]}
    checkpoint["optimizer_states"] = [{**first, "state": rest, "param_groups": [*groups, last]}, *others]
    return {k: v for k, v in first["state"].items() if k in numbers}


def give_optimizer_state(checkpoint: State, heads: Heads, state: State) -> None:
    """Undo :func:`take_optimizer_state`; with an empty ``state`` the optimizer starts the heads from nothing."""
    count = len(list(heads.parameters()))
    if not count or not checkpoint.get("optimizer_states"):
        return
    first, *others = checkpoint["optimizer_states"]
    *groups, last = first["param_groups"]
    if state and min(state) in last["params"]:
        return  # a replica's own state, which is whole
    number = sum(len(group["params"]) for group in first["param_groups"])
    last = {**last, "params": [*last["params"], *range(number, number + count)]}
    checkpoint["optimizer_states"] = [
        {**first, "state": {**first["state"], **state}, "param_groups": [*groups, last]},
        *others,
    ]


def example_of(trainer: Trainer, module: LightningModule, replay: Replay) -> Tensor:
    """An input of the module's network: its ``example_input_array``, or two samples of the first training batch."""
    # Lightning sets module.device before it moves the weights, in configure_model already.
    device = next((p.device for p in module.parameters() if not p.is_meta), module.device)
    example = module.example_input_array
    example = example[0] if isinstance(example, tuple) and len(example) == 1 else example
    if not isinstance(example, Tensor):
        random = rng_state()
        example = replay.inputs(loops.first_batch(trainer, device))[:2]
        set_rng_state(random)
    dtype = next((p.dtype for p in module.parameters() if p.is_floating_point()), example.dtype)
    return example.to(device, dtype if example.is_floating_point() else example.dtype)


@contextmanager
def unchanged_metrics(module: nn.Module) -> Iterator[None]:
    """Within the block, updates of the metrics in a module are forgotten at the end."""
    held = [(metric, _state_of(metric)) for metric in module.modules() if isinstance(metric, Metric)]
    try:
        yield
    finally:
        for metric, state in held:
            vars(metric).update(state)


def _state_of(metric: Metric) -> State:
    """Copies of what an update of a metric changes."""
    return {
        name: value.clone() if isinstance(value, Tensor) else list(value) if isinstance(value, list) else value
        for name, value in vars(metric).items()
    }
