"""Shared by the recipes for models of ``transformers``: the optimizer, and checks that ranks and checkpoints are of one run."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from lightning_dopt.strategies import ZerothOrderStrategy
from lightning_dopt.tools import check_float

from ...sites import InputError, gather
from .data import another_run

Run = dict[str, Any]
"""Has the model's ``name``, a checksum of its ``pretrained`` weights, and ``options`` by name."""


def lora_options(
    owner: str, rank: int, alpha: float | None, dropout: float, targets: list[str] | None
) -> dict[str, Any]:
    """Check the options of LoRA, and return them by name, with ``None`` for each that is at its default.

    Raises:
        ValueError: one is out of range, or is given without a rank.
    """
    options: dict[str, Any] = dict.fromkeys(("lora_alpha", "lora_dropout", "lora_targets"))
    if alpha is not None and check_float(owner, "lora_alpha", alpha, 0.0, open_low=True) != 2 * rank:
        options["lora_alpha"] = int(alpha) if alpha == int(alpha) else alpha  # some servers read only integers
    if check_float(owner, "lora_dropout", dropout, 0.0, 1.0, open_high=True):
        options["lora_dropout"] = dropout
    if targets is not None:
        if not targets:
            raise InputError("--model.lora_targets=[]: must name layers, such as '[q_proj,v_proj]'")
        options["lora_targets"] = sorted(set(targets))
    for name, value in options.items():
        if value is not None and not rank:
            raise InputError(f"--model.{name}: needs adapters; add --model.lora 8")
    return options


def lora_facts(rank: int, options: dict[str, Any]) -> dict[str, Any]:
    """Return what sites must agree on. Rank and targets show in the shapes of the weights, but alpha does not."""
    if not rank:
        return {}
    return {"--model.lora_alpha": options["lora_alpha"] or 2 * rank}


def parameter_groups(module: nn.Module, weight_decay: float) -> list[dict[str, Any]]:
    """Return the trained parameters; only matrices decay."""
    trained = [p for p in module.parameters() if p.requires_grad]
    groups = [
        {"params": [p for p in trained if p.dim() > 1], "weight_decay": weight_decay},
        {"params": [p for p in trained if p.dim() <= 1], "weight_decay": 0.0},
    ]
    return [group for group in groups if group["params"]]


def optimizer(
    module: Any,
    lr: float | None,
    usual: float,
    weight_decay: float,
    warmup: float,
    more: Callable[[], float] = lambda: 1.0,
) -> dict[str, Any]:
    """Return AdamW, or SGD for a strategy without gradients, with a warm-up and a linear decay.

    Args:
        module: Its Trainer has the length.
        lr: The highest learning rate, if the user has set one.
        usual: Else that of AdamW; SGD takes a hundredth.
        weight_decay: Weight decay of matrices.
        warmup: The share of the steps in which the rate rises.
        more: Returns a further factor on the rate.
    """
    groups, steps = parameter_groups(module, weight_decay), module.trainer.estimated_stepping_batches
    made: torch.optim.Optimizer
    if isinstance(module.trainer.strategy, ZerothOrderStrategy):
        made = torch.optim.SGD(groups, lr=lr or usual / 100)
    else:
        made = torch.optim.AdamW(groups, lr=lr or usual)
    # A function, unlike another callable, is not saved: a run that is extended takes the new number of steps.
    schedule = torch.optim.lr_scheduler.LambdaLR(made, lambda step: _rise_and_fall(step, steps, warmup) * more())
    return {"optimizer": made, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


def _rise_and_fall(step: int, steps: float, warmup: float) -> float:
    if not 0 < steps < math.inf:
        return 1.0
    rising = math.ceil(warmup * steps)
    return (step + 1) / rising if step < rising else max(0.0, steps - step) / max(1, steps - rising)


def refuse_unequal_ranks(trainer: Any, run: Run, facts: dict[str, Any]) -> None:
    """Refuse ranks that have loaded different models or options. Collective."""
    (first, first_facts), *others = gather(trainer, (run, facts))
    for rank, (other, other_facts) in enumerate(others, 1):
        if difference := _difference(other, first):
            raise InputError(f"rank {rank} has {difference} as on rank 0: give all ranks the same model and options")
        if unequal := [name for name in other_facts if other_facts[name] != first_facts[name]]:
            raise InputError(f"{unequal[0]} differs between rank {rank} and rank 0: give all ranks the same")


def refuse_other_checkpoint(trainer: Any, saved: Run | None, now: Run) -> None:
    """Refuse the checkpoint of another model, or, to continue training, of other options."""
    if saved is not None and (trainer is None or trainer.state.fn != "fit"):
        of_model = {name: saved["options"].get(name) for name in ("lora", "lora_alpha", "lora_targets")}
        saved = {**saved, "options": now["options"] | of_model}
    if difference := "another recipe" if saved is None else _difference(saved, now):
        raise another_run(trainer, difference) if trainer else InputError(f"the checkpoint has {difference}")


def _difference(run: Run, other: Run) -> str:
    """Say how a run differs from another; folders with equal weights may have different names."""
    for name, expected in other["options"].items():
        value = run["options"].get(name)  # an option that an earlier release lacked was at its default
        if value != expected:
            return f"--model.{name} {value}, not {expected}".replace("None", "at its default")
    if run["pretrained"] != other["pretrained"]:
        same_name = run["name"] == other["name"]
        return f"other weights in {run['name']}" if same_name else f"--model.name {run['name']}, not {other['name']}"
    return ""
