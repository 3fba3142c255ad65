"""Refuse fixed ranks whose machines were given different commands. No launcher has started them alike, as on a cluster."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import EarlyStopping, ModelCheckpoint, Timer, rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.machine import held_out, script

_TRAINER_OPTIONS = (
    "max_epochs",
    "max_steps",
    "min_epochs",
    "min_steps",
    "accumulate_grad_batches",
    "gradient_clip_val",
    "gradient_clip_algorithm",
    "val_check_interval",
    "check_val_every_n_epoch",
    "limit_val_batches",
    "num_sanity_val_steps",
    "reload_dataloaders_every_n_epochs",
)
"""The options that decide the steps, and the collectives between them. The numbers of batches are compared later."""

Gather = Callable[[Any], Sequence[Any]]
"""Returns plain data of all ranks. Collective."""


def options_of(trainer: Any) -> dict[str, Any]:
    """Return the options of a Trainer that all ranks need alike, by their names in a refusal."""
    options = {f"Trainer({name})": getattr(trainer, name) for name in _TRAINER_OPTIONS}
    for kind in (ModelCheckpoint, EarlyStopping, Timer):
        states = [each.state_key for each in trainer.callbacks if isinstance(each, kind)]
        options[f"the callback {kind.__name__}"] = ", ".join(states) or "missing"
    return options


def refuse_unequal_machines(
    module: nn.Module, optimizers: Sequence[Optimizer], options: Mapping[str, Any], gather: Gather
) -> None:
    """Compare the scripts of all ranks, with these further options of their loop. Collective.

    Raises:
        ValueError: a rank differs from the first one, and no machine has ``--allow_changes``.
    """
    held_out.end_common_seed()
    key = gather(secrets.token_hex(16))[0]
    own = script.describe(module, optimizers, key=key)
    own["options"] = {name: str(value) for name, value in options.items()}
    for number, optimizer in enumerate(optimizers, 1):
        own["options"][f"the learning rate of optimizer {number}"] = script.learning_rates([optimizer])
    own["model"] = script.configurations(module, key)
    descriptions, allowed = zip(*gather((own, bool(os.environ.get(launcher.ALLOW_CHANGES)))), strict=True)
    for rank, other in enumerate(descriptions):
        for line, is_usual in _differences(descriptions[0], other, rank):
            if not is_usual and not any(allowed):
                raise RefusalError(f"{line}; give all machines the same command, or add --allow_changes before the --")
            rank_zero_warn(line)


def _differences(first: script.Description, other: script.Description, rank: int) -> Iterator[tuple[str, bool]]:
    """Yield a line for each difference, and whether machines often have such a difference on purpose."""
    labels = {"options": "", "hyperparameters": "the hyperparameter ", "optimizer": "the ", "model": "the model's "}
    for kind, label in labels.items():
        for name in script.differing(first[kind], other[kind]):
            is_usual = kind == "hyperparameters" and (script.may_differ(name) or script.chooses_data(name))
            values = other[kind][name], first[kind][name]
            line = f"{label}{name} differs between ranks 0 and {rank}"
            if not any(map(script.is_hidden, values)):
                line += f": it is {values[0]} on rank {rank}, and {values[1]} on rank 0"
            yield line, is_usual
    for name in script.differing(first["code"], other["code"]):
        yield f"the code of {name} differs between ranks 0 and {rank}", False
