"""What a run was, from the YAML files next to its metrics."""

from __future__ import annotations

import inspect
import re
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any

from lightning_dopt._utils.docstrings import plain
from lightning_dopt.files import FileError, first_line, read_yaml

PACKAGE = "lightning_dopt"
_SEED = re.compile(r"[._]seed(_everything)?$")
_PLACE = re.compile(r"\.trainer\.(logger|default_root_dir|callbacks.*\.dirpath)")


@dataclass(frozen=True)
class Settings:
    """A run's strategy in words, its world size and its number of trained parameters, as far as they are known."""

    strategy: str = ""
    world_size: int | None = None
    parameters: int | None = None
    checkpoint: str = ""
    """The checkpoint that it was told to start from."""
    experiment: dict[str, Any] = field(default_factory=dict)
    """The hyperparameters, the model and the data, which a resumed run shares with its earlier part."""
    seeds: tuple[str, ...] = ()
    """The values of all options that are seeds."""
    apart_from_seeds: frozenset[tuple[str, str]] = frozenset()
    """All other options, except the places of logs and checkpoints."""

    @property
    def may_be_ddp(self) -> bool:
        """Whether the run may have averaged all gradients in every step."""
        return self.strategy in ("", "auto") or "ddp" in self.strategy.lower()


def settings(folder: Path) -> Settings:
    """Read ``config.yaml``, by Lightning's command line, and what ``callbacks.CommReport`` has put into ``hparams.yaml``.

    What cannot be read costs a warning.
    """
    config, hparams = _mapping(folder / "config.yaml"), _mapping(folder / "hparams.yaml")
    trainer, logged = _part(config, "trainer"), _part(hparams, "comm_report")
    given = trainer.get("strategy") or logged.get("strategy") or ""
    try:
        strategy = in_words(given)
    except (ImportError, AttributeError, TypeError, ValueError) as error:
        warnings.warn(f"{folder / 'config.yaml'}: its strategy is not known: {first_line(error)}", stacklevel=2)
        strategy = str(given)
    experiment = {key: repr(value) for key, value in hparams.items() if key != "comm_report"}
    experiment |= {f"config/{key}": repr(config[key]) for key in ("model", "data") if key in config}
    world_size = _count(logged.get("world_size")) or world_size_of(trainer)
    options = dict(_flat({"config": config, "hparams": hparams}, ""))
    seeds = {name: value for name, value in options.items() if _SEED.search(name)}
    others = frozenset(item for item in options.items() if item[0] not in seeds and not _PLACE.search(item[0]))
    checkpoint = str(config.get("ckpt_path") or "")
    parameters = _count(logged.get("parameters"))
    return Settings(strategy, world_size, parameters, checkpoint, experiment, tuple(seeds.values()), others)


def _flat(value: Any, name: str) -> Iterator[tuple[str, str]]:
    """Yield the values within mappings and lists, by their dotted names."""
    if isinstance(value, list):
        value = dict(enumerate(value))
    if not isinstance(value, dict):
        yield name, repr(value)
        return
    for key in sorted(value, key=str):
        yield from _flat(value[key], f"{name}.{key}")


def _mapping(file: Path) -> dict[str, Any]:
    """The mapping in a YAML file; empty if there is none."""
    try:
        found = read_yaml(file) if file.is_file() else None
    except FileError as error:
        warnings.warn(f"{error}; this file is left out", stacklevel=3)
        return {}
    return found if isinstance(found, dict) else {}


def _part(mapping: dict[str, Any], key: str) -> dict[str, Any]:
    part = mapping.get(key)
    return part if isinstance(part, dict) else {}


def _count(value: Any) -> int | None:
    return int(value) if str(value).isdecimal() else None  # "auto" is not known here


def world_size_of(trainer: dict[str, Any]) -> int | None:
    """Return the number of ranks that the options of a Trainer name, if they do."""
    devices: Any = trainer.get("devices")
    each = len(devices) if isinstance(devices, list) else _count(devices)
    return None if each is None else each * (_count(trainer.get("num_nodes")) or 1)


def in_words(strategy: Any) -> str:
    """A strategy of a configuration: what it does, and the options that are not the default."""
    made = _named(strategy)
    title = plain(inspect.getdoc(made) or "") if made is not None else ""
    return f"{title} {written(strategy)}".strip()


def written(value: Any) -> str:
    """A value of a configuration as one would write it in Python, without options that have their default."""
    if isinstance(value, list):
        return f"[{', '.join(map(written, value))}]"
    if not isinstance(value, dict) or "class_path" not in value:
        return str(value)
    return f"{value['class_path'].rpartition('.')[2]}({', '.join(_options(value))})"


def _options(value: dict[str, Any]) -> Iterator[str]:
    defaults = _defaults(_named(value))
    for name, option in (value.get("init_args") or {}).items():
        if option is not None and str(option) != defaults.get(name):
            yield f"{name}={written(option)}"


def _defaults(made: Any) -> dict[str, str]:
    """The defaults of a function, or of a class and those that it hands further options on to."""
    bases = [cls for cls in getattr(made, "__mro__", [made]) if cls and cls.__module__.startswith(PACKAGE)]
    parameters = [inspect.signature(maker).parameters for maker in reversed(bases)]
    return {name: str(parameter.default) for each in parameters for name, parameter in each.items()}


def _named(value: Any) -> Any:
    """The class or function of this package that a configuration names; ``None`` for others, which are not imported."""
    path = value.get("class_path", "") if isinstance(value, dict) else ""
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name, None) if module.split(".")[0] == PACKAGE else None
