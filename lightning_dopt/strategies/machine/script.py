"""Describe what a script trains, and name the differences between two descriptions."""

from __future__ import annotations

import ast
import dataclasses
import hashlib
import inspect
import os
import re
import sys
import textwrap
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lightning_dopt.strategies.machine.datasets import keyed_hash

Description = dict[str, dict[str, str]]
"""Values as text, by their kind and name."""

_MAY_DIFFER = re.compile(
    r"""(^|_)(
        paths?|dirs?|dirpath|directory|folders?|files?|filename|root|url|cache|ckpt|checkpoint(s|ing)?|resume
        |batch_?size|bs|micro_batch|accumulate|accumulation|workers|threads|pin_memory|prefetch
        |devices?|gpus?|nodes|accelerator|^strategy|compile|(local|global|node)_rank|host(name)?|port
        |(max|total|num|n|train|training)_(steps|epochs?|iters|time)
        |logger|logging|logdir|log_(every|interval|freq)|wandb|verbose|timestamp|(run|exp|experiment|job)_(name|id)
        |(hf|hub|api|auth|access)_(token|key)|secret|password|instantiator
    )(_|$)|^(epochs|steps|batch|token)$""",
    re.VERBOSE | re.IGNORECASE,
)
"""Names of places, of the hardware, of the length and the logs of a run, and of secrets."""
_OF_A_MACHINE = re.compile(r"(^|[_.])(seed|client|site|machine|node|shard|partition)([_.]|$)", re.IGNORECASE)
_NOT_OF_THE_MODEL = re.compile(r"(^|\.)(_[^.]*|transformers_version|use_cache|gradient_checkpointing|\w*dtype)(\.|$)")
_DATA_HOOKS = ("prepare_data", "train_dataloader", "val_dataloader", "test_dataloader", "predict_dataloader")
_HIDDEN = "#"
"""Begins the hash that stands for a text."""
_PATH = re.compile(r"[/~]|\.\.?[/\\]|\w+://|[A-Za-z]:[/\\]|\\\\\w")
_LONGEST = 60
_DEPTH = 6


def describe(
    module: nn.Module, optimizers: Sequence[Optimizer], datamodule: object = None, key: str = ""
) -> Description:
    """Return what defines the training, for the store.

    Args:
        module: The module.
        optimizers: Its optimizers.
        datamodule: Its data module, if any.
        key: The run's key. The description has all hyperparameters but paths, and only hashes of their texts, any of which
            may be a secret.
    """
    return {
        **of_module(module),
        "hyperparameters": hidden(hyperparameters(module), key),
        "optimizer": _of_optimizers(optimizers),
        "data": hidden(hyperparameters(datamodule), key),
    }


def hidden(values: Mapping[str, Any], key: str) -> dict[str, str]:
    """Return plain values as text, without paths, and with hashes in place of texts."""
    described = {}
    for name, value in values.items():
        has_text = any(isinstance(part, str) for part in (value if isinstance(value, list) else [value]))
        if not _is_path(value):
            described[name] = f"{_HIDDEN}{keyed_hash(key, (name, value))}" if has_text else as_text(value)
    return described


def is_hidden(text: str) -> bool:
    """Return whether a described value is a hash."""
    return text.startswith(_HIDDEN)


def rates_of(optimizers: Sequence[Optimizer]) -> list[float]:
    """Return the distinct learning rates with which optimizers were made, to six digits."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return list(dict.fromkeys(float(f"{float(group.get('initial_lr', group.get('lr')) or 0):g}") for group in groups))


def learning_rates(optimizers: Sequence[Optimizer]) -> str:
    """Return the same as text."""
    return ", ".join(f"{rate:g}" for rate in rates_of(optimizers))


def of_module(module: nn.Module) -> Description:
    """Return the hyperparameters of a module, and hashes of the user's classes in it."""
    return {"hyperparameters": _shared_hyperparameters(module), "code": code_of(module, with_data=True)}


def code_of(module: nn.Module, with_data: bool) -> dict[str, str]:
    """Return hashes of the user's classes in a module; see :func:`tree_of`."""
    classes = dict.fromkeys(kind for part in module.modules() for kind in type(part).__mro__)
    return {kind.__name__: code for kind in classes if (code := _hash_of_code(kind, with_data))}


def configurations(module: nn.Module, key: str) -> dict[str, str]:
    """Return the :func:`hidden` configurations of the models of ``transformers`` in a module. Equal shapes do not imply them."""
    found: dict[str, Any] = {}
    for part in module.modules():
        config = vars(part).get("config")
        if callable(getattr(config, "to_dict", None)):
            found.setdefault(type(config).__name__, config)
    values = plain_values({name: config.to_dict() for name, config in found.items()})
    return hidden({name: value for name, value in values.items() if not _NOT_OF_THE_MODEL.search(name)}, key)


def changed_settings(run: Description, own: Description) -> list[str]:
    """Name the settings that two starts of one machine both have, with different values."""
    labels = {"hyperparameters": "the hyperparameter", "optimizer": "the", "data": "the data module's"}
    return [
        f"{label} {name} {difference(own[kind][name], run[kind][name])}"
        for kind, label in labels.items()
        for name in differing(run[kind], own[kind])
        if kind == "optimizer" or not may_differ(name)
    ]


def differing(run: Mapping[str, str], own: Mapping[str, str]) -> list[str]:
    """Name the entries that both have, with different values."""
    return [name for name, value in own.items() if run.get(name, value) != value]


def difference(own: str, run: str) -> str:
    """Say how two described values differ, after their name."""
    if is_hidden(own) or is_hidden(run):
        return "differs from the run's"
    return f"is {own} here and {run} in the run"


def may_differ(name: str) -> bool:
    """Return whether a hyperparameter seems to describe a machine or a start."""
    return any(map(_MAY_DIFFER.search, name.split(".")))


def chooses_data(name: str) -> bool:
    """Return whether a hyperparameter seems to be one by which scripts choose a machine's data."""
    return bool(_OF_A_MACHINE.search(name))


def changed_code(theirs: Mapping[str, str], mine: Mapping[str, str]) -> list[str]:
    """Name the classes that were edited or replaced, between two results of :func:`code_of`."""
    changes = [f"the code of {name} differs" for name in differing(theirs, mine)]
    added = sorted(mine.keys() - theirs.keys())
    removed = sorted(theirs.keys() - mine.keys())
    # A class that only one side has may be installed as a package on the other.
    if added and removed:
        changes.append(f"the module has {', '.join(added)} here and {', '.join(removed)} in the run")
    return changes


def hyperparameters(owner: object) -> dict[str, Any]:
    """Return the :func:`plain_values` in the ``hparams`` of a module or data module."""
    return plain_values(getattr(owner, "hparams", {}))


def plain_values(configuration: object) -> dict[str, Any]:
    """Return the numbers, texts and names of classes in a configuration. Nested names are joined by dots."""
    return dict(_flattened("", configuration, _DEPTH))


def _shared_hyperparameters(owner: object) -> dict[str, str]:
    shared = {}
    for name, value in hyperparameters(owner).items():
        if not may_differ(name) and not _is_path(value):
            shared[name] = as_text(value)
    return shared


def _is_path(value: object) -> bool:
    if isinstance(value, list):
        return any(map(_is_path, value))
    return isinstance(value, str) and (bool(_PATH.match(value)) or os.path.exists(value))


def _flattened(name: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Enum):
        yield name, value.name
    elif _is_plain(value):
        yield name, value
    elif isinstance(value, list | tuple) and all(map(_is_plain, value)):
        yield name, list(value)
    elif inspect.isclass(value) or inspect.isroutine(value):
        yield name, value.__name__
    elif isinstance(value, nn.Module):
        yield name, type(value).__name__
    elif depth:
        for key, part in _parts(value).items():
            yield from _flattened(f"{name}.{key}".lstrip("."), part, depth - 1)


def _is_plain(value: object) -> bool:
    return value is None or isinstance(value, int | float | str)


def _parts(value: Any) -> Mapping[Any, Any]:
    """Return the entries of a configuration; nothing for other objects, which have no text that machines share."""
    omegaconf = sys.modules.get("omegaconf")
    if omegaconf is not None and omegaconf.OmegaConf.is_config(value):
        # Reading its entries would raise for those that are missing.
        value = omegaconf.OmegaConf.to_container(value)
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if isinstance(value, partial):
        return {"function": value.func, **value.keywords}
    if isinstance(value, Namespace | SimpleNamespace):
        return vars(value)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return {}


def as_text(value: object) -> str:
    """Return a value as a description has it."""
    text = f"{value:.9g}" if isinstance(value, float) else repr(value)
    if len(text) <= _LONGEST:
        return text
    return f"{text[:_LONGEST]}... ({_hash(text)})"


def _of_optimizers(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Return classes and constants. Learning rates are compared elsewhere, and flags such as ``fused`` follow the device."""
    settings = {"optimizer": " and ".join(type(optimizer).__name__ for optimizer in optimizers)}
    for number, optimizer in enumerate(optimizers, 1):
        for name, value in _flattened("", getattr(optimizer, "defaults", {}), 1):
            if name not in ("lr", "fused", "foreach", "capturable"):
                settings[f"{name} of optimizer {number}"] = as_text(value)
    return settings


@cache
def tree_of(kind: type, with_data: bool) -> ast.AST:
    """Return the syntax of a class, which is empty without a source. Its hooks for data and its paths may be left out."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(kind)))
    except (OSError, TypeError, SyntaxError):
        return ast.Pass()
    for node in () if with_data else ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and node.name in _DATA_HOOKS:
            node.body = []
        elif isinstance(node, ast.Constant) and _PATH.match(str(node.value)):
            node.value = ""
    return tree


@cache
def _hash_of_code(kind: type, with_data: bool) -> str:
    """Return a hash that ignores comments and layout; nothing for a class of an installed package, or without a source."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    is_installed = re.search(r"[/\\](site|dist)-packages[/\\]", file)
    if is_installed or kind.__module__.partition(".")[0] in {"lightning_dopt", *sys.stdlib_module_names}:
        return ""
    if isinstance(tree := tree_of(kind, with_data), ast.Pass):
        return ""
    # Versions of Python differ in the quotes and parentheses that they write, so the nodes give the structure.
    words = re.sub(r"""[()'"\\\s]""", "", ast.unparse(tree))
    return _hash(words + "".join(type(node).__name__ for node in ast.walk(tree)))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]
