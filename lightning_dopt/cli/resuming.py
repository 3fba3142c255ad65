"""What the check of a recipe's resume needs from the command line: ``--allow_changes``, and options that no module sees."""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterator, Sequence
from pkgutil import resolve_name
from typing import Any

from jsonargparse import Namespace

from lightning_dopt.cli.opening import short_name
from lightning_dopt_command.errors import BadInputError

FLAG = "allow_changes"
_OF_TRAINER = {"accumulate_grad_batches": 1, "gradient_clip_val": None, "gradient_clip_algorithm": None}
"""The options of the Trainer that change an update, with their defaults."""
_OF_MACHINES = frozenset(
    [
        "accelerator",
        "checkpoint_io",
        "clock",
        "cluster_environment",
        "find_unused_parameters",
        "grace",
        "lighthouse",
        "link",
        "link_step_seconds",
        "log_metrics",
        "measure_every",
        "min_sites",
        "min_workers",
        "name",
        "offload",
        "parallel_devices",
        "precision_plugin",
        "process_group_backend",
        "start_method",
        "start_timeout",
        "store_options",
        "sync_dist",
        "timeout",
        "url",
        "worker",
        "workers",
    ]
)
"""Arguments of strategies that follow the machines, and may hold secrets. They are neither stored nor compared."""


def add_flag(parser: Any) -> None:
    """Add the option."""
    parser.add_argument(f"--{FLAG}", action="store_true", help="let a recipe resume its run with other options")


def checks_resume(kind: Any) -> bool:
    """Check whether a module or its class is of a recipe that resumes by default."""
    return hasattr(kind, "command_options")


def command_options(config: Namespace) -> dict[str, Any]:
    """Return the strategy, and those options of it, of the Trainer and of ``--optimizer`` that are not at their defaults.

    Defaults are left out, so that a run still resumes after one of them has changed.
    """
    strategy = config.trainer.strategy
    options = {"--trainer.strategy": short_name(strategy)}
    options.update(_arguments("--trainer.strategy", strategy))
    for name, default in _OF_TRAINER.items():
        if config.trainer.get(name) != default:
            options[f"--trainer.{name}"] = config.trainer.get(name)
    for name in ("optimizer", "lr_scheduler"):
        options.update(_component(f"--{name}", config.get(name)))
    return dict(json.loads(json.dumps(options, default=str)))


def _component(option: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, list) and any(hasattr(each, "class_path") for each in value):
        for place, each in enumerate(value):
            yield from _component(f"{option}.{place}", each)
    elif hasattr(value, "class_path"):
        yield option, value.class_path.rpartition(".")[2]
        yield from _arguments(option, value)
    elif value is not None:
        yield option, value


def _arguments(option: str, component: Any) -> Iterator[tuple[str, Any]]:
    if not hasattr(component, "class_path"):
        return
    defaults = _defaults(component.class_path)
    for name, value in vars(component.get("init_args") or Namespace()).items():  # type: ignore[no-untyped-call]
        name = name.lstrip("\u200b")  # jsonargparse's mark on names such as `values`
        if name in defaults and name not in _OF_MACHINES and not _is_default(value, defaults[name]):
            yield from _component(f"{option}.{name}", value)


def _defaults(class_path: str) -> dict[str, Any]:
    """Return the default of each argument of a function or a class, also of those that it passes on to its bases."""
    kind = resolve_name(class_path)
    functions = [vars(base).get("__init__") for base in reversed(kind.__mro__)] if inspect.isclass(kind) else [kind]
    signatures = [inspect.signature(function) for function in functions if inspect.isfunction(function)]
    return {name: each.default for signature in signatures for name, each in signature.parameters.items()}


def _is_default(value: Any, default: Any) -> bool:
    if isinstance(value, list | tuple) and isinstance(default, tuple):
        return tuple(value) == default
    return bool(value == default)


def keep_given_options(given: Namespace, loaded: Namespace, words: Sequence[str], path: str) -> None:
    """Undo what Lightning does with ``--ckpt_path FILE``: it replaces the options of the model by the checkpoint's.

    Args:
        given: The entry ``model`` of the configuration before that.
        loaded: That entry afterwards.
        words: The command line.
        path: The checkpoint.

    Raises:
        BadInputError: a typed option differs, and the recipe has no check that could let it take effect.
    """
    if (
        not given.class_path.startswith(("lightning_dopt.recipes.", "recipes."))
        or given.class_path != loaded.class_path
    ):
        return
    typed = {word.partition("=")[0].replace(".init_args.", ".").split(".")[1] for word in words if _is_of_model(word)}
    defaults = _defaults(given.class_path)
    for name, value in vars(given.init_args).items():
        stored = loaded.init_args.get(name)
        is_chosen = name in typed or not (value is None or _is_default(value, defaults.get(name)))
        if value == stored or not is_chosen:
            continue
        if checks_resume(resolve_name(given.class_path)):
            loaded.init_args[name] = value
        elif name in typed:
            raise BadInputError(
                f"{path} comes from a run with --model.{name} {stored}, not {value}: to start a new run, remove --ckpt_path; "
                f"to continue from its model, remove --model.{name}"
            )


def _is_of_model(word: str) -> bool:
    return word.startswith("--model.")
