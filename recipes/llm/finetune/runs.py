"""Shared by the recipes for models of ``transformers``: the optimizer, and checks that ranks and checkpoints are of one run."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import nn

from lightning_dopt.strategies import ZerothOrderStrategy
from lightning_dopt.tools import check_float

from ..._common import decay
from ..._common.data_sharing import gather
from ..._common.errors import InputError
from ..._common.resuming import another_run, compare

RunIdentity = dict[str, Any]
"""Has the model's ``name``, a checksum of its ``pretrained`` weights, and ``options`` by name."""
_OF_MODEL = ("lora", "lora_alpha", "lora_targets")
_MAY_CHANGE = ("lr", "warmup", "warmup_steps", "weight_decay", "lora_dropout")
"""The options that a resumed run can take over."""


def lora_options(
    owner: str, rank: int, alpha: float | None, dropout: float, targets: list[str] | None
) -> dict[str, Any]:
    """Check the options of LoRA, and return them by name, with ``None`` for each that is at its default.

    Raises:
        ValueError: one is out of range, or is given without a rank.
    """
    options: dict[str, Any] = dict.fromkeys(("lora_alpha", "lora_dropout", "lora_targets"))
    if alpha is not None and check_float(owner, "lora_alpha", alpha, 0.0, open_low=True) != 2 * rank:
        # Some servers read only integers.
        if alpha == int(alpha):
            alpha = int(alpha)
        options["lora_alpha"] = alpha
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
    return [group for group in decay.parameter_groups(module, weight_decay) if group["params"]]


def optimizer(module: Any, lr: float | None, default_lr: float, weight_decay: float, warmup: float) -> dict[str, Any]:
    """Return AdamW, or SGD for a strategy without gradients, with a warm-up and a linear decay.

    Args:
        module: Its Trainer has the length.
        lr: The highest learning rate, if the user has set one.
        default_lr: The highest learning rate of AdamW otherwise. SGD takes a hundredth of it.
        weight_decay: Weight decay of matrices.
        warmup: The share of the steps in which the learning rate rises.
    """
    groups = parameter_groups(module, weight_decay)
    steps = module.trainer.estimated_stepping_batches
    made: torch.optim.Optimizer
    if isinstance(module.trainer.strategy, ZerothOrderStrategy):
        made = torch.optim.SGD(groups, lr=lr or default_lr / 100)
    else:
        made = torch.optim.AdamW(groups, lr=lr or default_lr)
    # A function, unlike another callable, is not saved: a run that is extended takes the new number of steps.
    schedule = torch.optim.lr_scheduler.LambdaLR(made, lambda step: _rise_and_fall(step, steps, warmup))
    return {"optimizer": made, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


def _rise_and_fall(step: int, steps: float, warmup: float) -> float:
    if not 0 < steps < math.inf:
        return 1.0
    rising = math.ceil(warmup * steps)
    if step < rising:
        return (step + 1) / rising
    return max(0.0, steps - step) / max(1, steps - rising)


def refuse_unequal_ranks(trainer: Any, run: RunIdentity, facts: dict[str, Any]) -> None:
    """Refuse ranks that have loaded different models or options. Collective."""
    (first, first_facts), *others = gather(trainer, (run, facts))
    for rank, (other, other_facts) in enumerate(others, 1):
        difference = _difference(other, first)
        if difference:
            raise InputError(f"rank {rank} has {difference} as on rank 0: use the same model and options on all ranks")
        for name, value in other_facts.items():
            if value != first_facts[name]:
                raise InputError(f"{name} differs between rank {rank} and rank 0: it must be the same on all ranks")


def refuse_other_checkpoint(trainer: Any, saved: RunIdentity | None, now: RunIdentity) -> None:
    """Refuse the checkpoint of another model. To continue training, the options are compared too."""
    continues_training = trainer is not None and trainer.state.fn == "fit"
    if saved is None:
        difference = "another recipe"
    else:
        of_model = {name: saved["options"].get(name) for name in now["options"] if name in _OF_MODEL}
        if continues_training:
            of_model = {name: saved["options"].get(name) for name in now["options"] if name not in _MAY_CHANGE}
        difference = _difference({**saved, "options": now["options"] | of_model}, now)
    if saved is not None and continues_training and not difference:
        before, after = ({f"--model.{name}": value for name, value in run["options"].items()} for run in (saved, now))
        compare(trainer, before, after, [f"--model.{name}" for name in _MAY_CHANGE])
    if not difference:
        return
    if trainer is None:
        raise InputError(f"the checkpoint has {difference}")
    if not continues_training:
        raise InputError(
            f"{trainer.ckpt_path} comes from a run with {difference}: pass the options of that run, or use "
            f"`dopt {trainer.state.fn.value} CHECKPOINT` without -c"
        )
    raise another_run(trainer, difference)


def _difference(run: RunIdentity, other: RunIdentity) -> str:
    """Say how a run differs from another; folders with equal weights may have different names."""
    for name, expected in other["options"].items():
        value = run["options"].get(name)  # an option that is missing was at its default
        if value != expected:
            return f"--model.{name} {value}, not {expected}".replace("None", "at its default")
    if run["pretrained"] == other["pretrained"]:
        return ""
    if run["name"] == other["name"]:
        return f"other weights in {run['name']}"
    return f"--model.name {run['name']}, not {other['name']}"
