"""Short names in options and configuration files: ``codec: int8`` for the class path of ``Int8``."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from typing import Any

from jsonargparse import get_loader, set_loader
from yaml import YAMLError

from lightning_dopt import plans, strategies
from lightning_dopt._utils import names as _names
from lightning_dopt._utils.checks import did_you_mean, find
from lightning_dopt._utils.part import Part
from lightning_dopt.cli.values import check_value
from lightning_dopt.combine import Combine
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec
from lightning_dopt.lightning import StrategyRegistry
from lightning_dopt.migrations import configurations
from lightning_dopt.outer import Outer
from lightning_dopt.sync.apply import Apply, Merge
from lightning_dopt.sync.schedules import When
from lightning_dopt.topology.base import Topology
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.names import LIGHTNING

_KINDS: dict[str, type[Part]] = {
    "codec": Codec,
    "weights": Codec,  # an option of ShardedStrategy, like the next one
    "gradients": Codec,
    "topology": Topology,
    "when": When,
    "combine": Combine,
    "outer": Outer,
    "apply": Apply,
    "merge": Merge,
}
"""Base class of the components that each option or key accepts."""

_OF_STRATEGY = ("weights", "gradients")
"""Keys of codecs only directly under the strategy; topologies and rules of hubs have ``weights``, too."""

_NESTED = {
    "codec": ("first", "second", "lowrank", "choices", "codecs"),
    "when": ("one", "other"),
    "topology": ("graph", "between"),
}
"""Options of components that take another component of the same kind."""

STRATEGY = "trainer.strategy"
"""The option of Lightning's command line that accepts short names."""

MODE = "yaml with short names"
"""The ``parser_mode`` of a jsonargparse parser that reads configuration files with short names."""


def spelled_out(key: str, value: Any, within: str = "") -> Any:
    """Replace short names in a value of a configuration by class paths.

    Under the key ``codec`` these are equivalent: ``int8``, ``Int8``, ``{name: int8, block: 64}``, ``{int8: {block: 64}}``,
    ``{class_path: Int8, init_args: {block: 64}}``.

    Args:
        key: The option.
        value: Its value.
        within: The option with the component or strategy that has this one.

    Raises:
        BadInputError: an unknown name.
    """
    key = _kind_of(key, within)
    if isinstance(value, list):
        return [spelled_out(key, entry, within) for entry in value]
    if isinstance(value, (str, dict)) and _known(key) and (key not in _OF_STRATEGY or within == "strategy"):
        value = _with_class_path(key, value)
    if isinstance(value, dict):
        owner = within if key == "init_args" else key
        return {inner: spelled_out(inner, entry, owner) for inner, entry in value.items()}
    return value


def _kind_of(key: str, within: str) -> str:
    """Return the key that accepts the same names, such as ``codec`` for the ``first`` of a codec."""
    kind = "codec" if within in _OF_STRATEGY else within
    return kind if key in _NESTED.get(kind, ()) else key


def options(words: Sequence[str], within: str = "") -> list[str]:
    """Normalize a command line: ``--option=value`` as one word, underscores in options, class paths instead of short names.

    Args:
        words: The command line.
        within: The option that accepts short names; by default all do.
    """
    result: list[str] = []
    for word in words:
        option, equals, value = word.partition("=")
        if word.startswith("--"):
            result.append(option.replace("-", "_").replace("__", "--", 1) + equals + value)
        elif result and result[-1].startswith("--") and "=" not in result[-1] and not word.startswith("-"):
            result[-1] += f"={word}"
        else:
            result.append(word)
    return [_option(word) if word.startswith(f"--{within}") else word for word in _options_of_plan(result)]


def _option(word: str) -> str:
    option, equals, value = word.partition("=")
    *owners, key = [part for part in option.removeprefix("--").split(".") if part != "init_args"] or [""]
    within = reduce(lambda outer, inner: _kind_of(inner, outer), owners, "")
    if not equals or not _known(_kind_of(key, within)):
        return word
    check_value(value, option)
    made = spelled_out(key, get_loader("yaml")(value) if value.startswith(("{", "[")) else value, within)
    return f"{option}={made if isinstance(made, str) else json.dumps(made)}"


def _options_of_plan(words: list[str]) -> list[str]:
    """Move the options of a method used as a strategy, as in ``--trainer.strategy=k_gt``, to the strategy's ``plan``."""
    chosen = [word.partition("=")[2] for word in words if word.startswith(f"--{STRATEGY}=")]
    method = find(chosen[-1], plans.published()) if chosen and find(chosen[-1], _strategies()) is None else None
    own = inspect.signature(method).parameters if method is not None else ()
    prefix = f"--{STRATEGY}."
    return [
        word.replace(prefix, f"{prefix}plan.") if re.split(r"[.=]", word.removeprefix(prefix))[0] in own else word
        for word in words
    ]


# ---------------------------------------------------------------------- names and class paths


def _known(key: str) -> Mapping[str, Callable[..., Any]]:
    """Functions and classes by the short names that a key accepts."""
    if key == "plan":
        return plans.published()
    if key == "strategy":
        return _strategies()
    return _names.known(_KINDS[key]) if key in _KINDS else {}


def _strategies() -> dict[str, Callable[..., Any]]:
    """Strategies registered with ``Trainer`` by name, with their arguments, and those of this package by class name."""
    named = {
        name: partial(entry["strategy"], **entry["init_params"])
        for name, entry in StrategyRegistry.items()
        if entry["init_params"].get("plan") != name
    }  # for these, options go to the method
    return named | {
        name: partial(getattr(strategies, name)) for name in strategies.__all__ if name.endswith("Strategy")
    }


def _with_class_path(key: str, value: str | dict[str, Any]) -> Any:
    known = _known(key)
    if key == "strategy" and isinstance(value, str) and ("://" in value or value.startswith(("/", "./", "../", "~"))):
        return {"class_path": _path(strategies.SiteStrategy), "init_args": {"url": value}}
    if isinstance(value, dict) and "class_path" in value:
        made = find(str(value["class_path"]), known)
        return value if made is None else {**value, "class_path": _path(made)}
    name, arguments = _named(value, known)
    if key == "strategy" and "." in name:  # a plain string would be read as a registered name
        return {"class_path": name}
    if name.lower() == "none" and key != "strategy" and not arguments:
        return _path(Identity) if key == "codec" else None  # null may stand for a method's own codec
    if not name.replace("-", "_").isidentifier() or name in ("None", "null"):  # a class path or None
        return value
    made = find(name, known)
    if key == "strategy":
        return _strategy(name, made, arguments, value)
    if made is None:
        raise BadInputError(f"{key}={name}: {did_you_mean(name, known)}")
    return {"class_path": _path(made), "init_args": arguments} if arguments else _path(made)


def _strategy(name: str, made: Any, arguments: dict[str, Any], value: str | dict[str, Any]) -> Any:
    """Configuration of a strategy: one of this name, or a ReplicaStrategy with the method of this name."""
    method = find(name, plans.published())
    if made is not None and (isinstance(value, dict) or _path(made).startswith("lightning_dopt.")):
        defaults = {option: _written(default) for option, default in made.keywords.items()}
        return {"class_path": _path(made), "init_args": defaults | arguments}
    if made is None and method is not None:
        own = {option: arguments.pop(option) for option in inspect.signature(method).parameters if option in arguments}
        plan = {"class_path": _path(method), "init_args": own}
        return {"class_path": _path(strategies.ReplicaStrategy), "init_args": {"plan": plan, **arguments}}
    if isinstance(value, str):  # Lightning resolves its own names, and reports unknown ones
        return value
    raise BadInputError(f"strategy={name}: {did_you_mean(name, [*_strategies(), *plans.published()])}")


def _named(value: str | dict[str, Any], known: Mapping[str, object]) -> tuple[str, dict[str, Any]]:
    """Split a value into name and arguments; the name is empty if the value has another form."""
    if isinstance(value, str):
        return value, {}
    if "name" in value:
        return str(value["name"]), {option: entry for option, entry in value.items() if option != "name"}
    ((name, arguments),) = value.items() if len(value) == 1 else [("", {})]
    return (name, dict(arguments or {})) if find(name, known) is not None else ("", {})


def _path(made: Any) -> str:
    """Return the class path of a strategy, a component or a method."""
    made = made.func if isinstance(made, partial) else made
    return f"{'lightning_dopt.plans' if made in plans.published().values() else made.__module__}.{made.__qualname__}"


def _written(value: Any) -> Any:
    """Convert a component to its form in a configuration; other values are returned unchanged."""
    if not isinstance(value, Part):
        return value
    return {"class_path": _path(type(value)), "init_args": {k: _written(v) for k, v in value.arguments().items()}}


# ---------------------------------------------------------------------- configuration files


def _load(text: str) -> Any:
    """Load YAML with short names under ``trainer.strategy``; the options of models and data do not change."""
    check_value(text, "a value of the configuration")
    value = get_loader("yaml")(text)
    configurations.migrate(text, value)
    for part in (value, *(value.get(command) for command in LIGHTNING)) if isinstance(value, dict) else ():
        trainer = part.get("trainer") if isinstance(part, dict) else None
        if isinstance(trainer, dict) and "strategy" in trainer:
            trainer["strategy"] = spelled_out("strategy", trainer["strategy"])
    return value


set_loader(MODE, _load, (YAMLError,))
