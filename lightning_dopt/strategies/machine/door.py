"""Find where a machine would train something else than its run. What only describes the machine may differ."""

from __future__ import annotations

import ast
import inspect
import math
from collections.abc import Iterator
from typing import Any

from lightning_dopt.checkpoints._private_loops import training_loaders
from lightning_dopt.lightning import sized_len
from lightning_dopt.strategies.base.loop import Loop, TrainerLoop
from lightning_dopt.strategies.base.step_schedulers import schedulers_of
from lightning_dopt.strategies.machine import held_out, script

_LAYERS = tuple(f"torch.nn.modules.{name}" for name in ("activation", "dropout", "loss"))
"""The layers that the names and shapes of weights do not show."""
_LOOPS = ("torch", "lightning", "pytorch_lightning")
"""The packages whose code knows no hyperparameter of a script."""


def describe(loop: Loop, key: str) -> script.Description:
    """Return the entries that machines compare besides those of :func:`.script.describe`. ``key`` is the run's."""
    layers = [part for part in loop.module.modules() if type(part).__module__ in _LAYERS]
    training = _settings("the set of activations, dropouts and losses", layers, math.inf)
    training |= {f"the model's {name}": text for name, text in script.configurations(loop.module, key).items()}
    machine: dict[str, Any] = {}
    if isinstance(loop, TrainerLoop):
        # A scheduler's numbers from 1 on may be lengths, which follow the batch size.
        training |= _settings("the set of schedulers", schedulers_of(loop.trainer), 1.0)
        training["Trainer(gradient_clip_val)"] = f"{loop.trainer.gradient_clip_val or 0:g}"
        machine = dict(_of_machine(loop.trainer), steps=loop.ends()[1])
    return {
        "training": training,
        "machine": {name: script.as_text(value) for name, value in machine.items()},
        "classes": script.code_of(loop.module, with_data=False),
    }


def _settings(title: str, parts: list[Any], limit: float) -> dict[str, str]:
    """Return the classes of some objects, and for torch's the numbers below a limit that they were made with."""
    found = {title: {type(part).__name__ for part in parts}}
    for part in (part for part in parts if type(part).__module__.startswith("torch.")):
        for name in inspect.signature(type(part)).parameters.keys() - {"last_epoch"}:
            if type(value := vars(part).get(name, "")) in (int, float) and value < limit:
                found.setdefault(f"{type(part).__name__}({name})", set()).add(f"{value:g}")
    return {name: " and ".join(sorted(values)) or "empty" for name, values in found.items()}


def _of_machine(trainer: Any) -> Iterator[tuple[str, Any]]:
    """Yield what a machine may choose for itself, as its Trainer and its loaders have it."""
    for name in ("num_devices", "accumulate_grad_batches", "max_steps", "max_epochs", "precision"):
        yield name, getattr(trainer, name)
    for number, loader in enumerate([*(training_loaders(trainer) or []), *held_out.validation_loaders(trainer)]):
        yield f"batch size {number}", getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        yield f"workers {number}", getattr(loader, "num_workers", None)
        yield f"samples {number}", sized_len(getattr(loader, "dataset", None))
        yield f"batches {number}", sized_len(loader)
        yield f"batches of all epochs {number}", (sized_len(loader) or 0) * trainer.max_epochs


def differences(loop: Loop, run: script.Description, own: script.Description) -> list[str]:
    """Name what this machine would train differently. The run of an earlier release lacks some entries."""
    labels = {"hyperparameters": "the hyperparameter ", "optimizer": "the ", "rates": "the "}
    # A LightningModule holds the loss and the code that a plain loop has outside its model.
    if has_same_loop := bool(run.get("machine")) == bool(own["machine"]):
        labels["training"] = ""
    found = [
        f"{label}{name} {script.difference(own[kind][name], run[kind][name])}"
        for kind, label in labels.items()
        for name in script.differing(run.get(kind, {}), own[kind])
        if kind != "hyperparameters" or not _is_of_machine(loop, name, run, own)
    ]
    return found + script.changed_code(run.get("classes", {}) if has_same_loop else {}, own["classes"])


def _is_of_machine(loop: Loop, name: str, run: script.Description, own: script.Description) -> bool:
    """Return whether a hyperparameter may differ. Its name decides only where its value and the code do not."""
    here, there = own["hyperparameters"][name], run["hyperparameters"][name]
    facts = run.get("machine", dict.fromkeys(own["machine"], there))
    if any((here, there) == (text, facts.get(fact)) for fact, text in own["machine"].items()):
        return True
    arguments, read = _names_in_code(loop)
    if name in arguments and not {name, "hparams"} & read:
        return True
    is_number = not script.is_hidden(here) and here not in ("True", "False", "None")
    is_computed_with = is_number and name.rpartition(".")[2] in read
    return script.chooses_data(name) or (script.may_differ(name) and not is_computed_with)


def _names_in_code(loop: Loop) -> tuple[set[str], set[str]]:
    """Return the arguments in the module's and the callbacks' code, and the names that it reads outside the hooks for data.

    ``hparams`` counts as read only where it is handed on as a whole.
    """
    owners = [*loop.module.modules(), *getattr(getattr(loop, "trainer", None), "callbacks", ())]
    kinds = {kind for owner in owners for kind in type(owner).__mro__ if kind.__module__.split(".")[0] not in _LOOPS}
    nodes = [node for kind in kinds for node in ast.walk(script.tree_of(kind, with_data=False))]
    passed_over = {node.value for node in nodes if _only_keeps_or_opens(node)}  # type: ignore[attr-defined]
    uses = [node for node in nodes if node not in passed_over and not isinstance(getattr(node, "ctx", 0), ast.Store)]
    read = {str(getattr(node, field, "")) for node in uses for field in ("id", "attr", "value")}
    return {node.arg for node in nodes if isinstance(node, ast.arg)}, read


def _only_keeps_or_opens(node: ast.AST) -> bool:
    """Return whether this is ``self.size = size``, or takes one entry of ``hparams``."""
    if isinstance(node, ast.Assign):
        return getattr(node.targets[0], "attr", "") == getattr(node.value, "id", None)
    return isinstance(node, ast.Attribute | ast.Subscript) and getattr(node.value, "attr", "") == "hparams"
