"""The first line of ``dopt fit``: strategy, machines, devices and trained weights."""

from __future__ import annotations

import contextlib
from typing import Any

from torch import Tensor

from lightning_dopt.callbacks.run_state import has_whole_model
from lightning_dopt.cli.names import spelled_out
from lightning_dopt.lightning import Callback, LightningModule, StrategyRegistry
from lightning_dopt.strategies.link import has_other_machines
from lightning_dopt.strategies.machine.features.reporter import devices_in_words
from lightning_dopt.strategies.pipeline.absent import is_absent
from lightning_dopt_command.units import number


class Opening(Callback):
    """Prints one line when training starts, on the first rank of each machine.

    Args:
        strategy: The value of ``--trainer.strategy``.
    """

    def __init__(self, strategy: Any) -> None:
        self._strategy = given_name(strategy)

    def on_train_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Print the line."""
        if trainer.local_rank:
            return
        strategy = self._strategy
        if strategy == "auto":
            strategy = type(trainer.strategy).__name__
        with contextlib.suppress(OSError):  # a closed terminal must not end the run
            print(f"Training {_weights(trainer)} with {strategy} on {_machines(trainer)}\n", end="", flush=True)


def given_name(strategy: Any) -> str:
    """Return the name that sets most arguments of a strategy as they are, such as ``adaptive_ddp``."""
    name = short_name(strategy)
    if name not in StrategyRegistry or not hasattr(strategy, "class_path"):
        return name
    matched = {name: 0}
    for other, entry in StrategyRegistry.items():
        preset = entry["init_params"]
        if entry["strategy"] is not StrategyRegistry[name]["strategy"] or "plan" in preset:
            continue
        if all(_is_set(strategy.get(f"init_args.{option}"), option, value) for option, value in preset.items()):
            matched[other] = len(preset)
    return max(matched, key=matched.__getitem__)


def _is_set(given: Any, option: str, preset: Any) -> bool:
    if not hasattr(given, "class_path"):
        return bool(given == preset)
    kind = spelled_out(option, preset, "strategy") if isinstance(preset, str) else type(preset).__name__
    return bool(given.class_path.rpartition(".")[2] == kind.rpartition(".")[2])


def short_name(strategy: Any) -> str:
    """Return the first name of the class of a strategy, or else the name of that class. Checkpoints store it."""
    if isinstance(strategy, str):
        return strategy
    if not hasattr(strategy, "class_path"):
        return type(strategy).__name__
    plan = getattr(strategy.get("init_args.plan"), "class_path", "")
    if plan.startswith("lightning_dopt.plans."):
        return plan.rpartition(".")[2]
    kind = strategy.class_path.rpartition(".")[2]
    for name, entry in StrategyRegistry.items():
        if getattr(entry["strategy"], "__name__", "") == kind and "plan" not in entry["init_params"]:
            return name
    return kind


def _machines(trainer: Any) -> str:
    device = trainer.strategy.root_device
    if has_other_machines(trainer):
        return f"machine {trainer.strategy.site_options.name} ({devices_in_words(device, trainer.world_size)})"
    devices = devices_in_words(device, trainer.num_devices)
    if trainer.num_nodes == 1:
        return f"1 machine ({devices})"
    return f"{trainer.num_nodes} machines (here: {devices})"


def _weights(trainer: Any) -> str:
    parameters = list(trainer.lightning_module.parameters())
    total = sum(map(_held, parameters))
    trained = sum(_held(parameter) for parameter in parameters if parameter.requires_grad)
    text = f"{_count(total)} weights"
    if trained < total:
        text = f"{_count(trained)} of {text}"
    if not has_whole_model(trainer):
        text += f" (those of rank {trainer.global_rank})"
    return text


def _held(parameter: Tensor) -> int:
    """Return the number of a parameter's weights that this rank holds."""
    if parameter.is_meta or is_absent(parameter):
        return 0
    if hasattr(parameter, "to_local"):
        return parameter.to_local().numel()
    if (packed := getattr(parameter, "quant_state", None)) is not None:  # two weights in a byte
        return packed.shape.numel()
    return parameter.numel()


def _count(weights: int) -> str:
    for unit, size in (("B", 1e9), ("M", 1e6)):
        if weights >= size:
            return f"{number(weights / size, 3)}{unit}"
    return f"{weights:,}"
