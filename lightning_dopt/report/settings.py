"""What a run was, from the YAML files next to its metrics."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

import yaml

from lightning_dopt._docstrings import plain

PACKAGE = "lightning_dopt"


@dataclass(frozen=True)
class Settings:
    """A run's strategy in words, its world size and its number of trained parameters, as far as they are known."""

    strategy: str = ""
    world_size: int | None = None
    parameters: int | None = None

    @property
    def may_be_ddp(self) -> bool:
        """Whether the run may have averaged all gradients in every step."""
        return self.strategy in ("", "auto") or "ddp" in self.strategy.lower()


def settings(folder: Path) -> Settings:
    """Read ``config.yaml``, by Lightning's command line, and what ``callbacks.CommReport`` has put into ``hparams.yaml``."""
    trainer = _part(folder / "config.yaml", "trainer")
    logged = _part(folder / "hparams.yaml", "comm_report")
    strategy = in_words(trainer.get("strategy") or logged.get("strategy", ""))
    return Settings(strategy, logged.get("world_size") or _world_size(trainer), logged.get("parameters"))


class _Loader(yaml.SafeLoader):
    """Reads plain data and leaves out objects, which hyperparameters may hold."""


_Loader.add_multi_constructor("", lambda loader, tag, node: None)


def _part(file: Path, key: str) -> dict[str, Any]:
    """A dictionary in a YAML file; empty if there is none."""
    found = yaml.load(file.read_text(), _Loader) if file.exists() else None
    part = found.get(key) if isinstance(found, dict) else None
    return part if isinstance(part, dict) else {}


def _world_size(trainer: dict[str, Any]) -> int | None:
    devices: Any = trainer.get("devices")
    nodes = trainer.get("num_nodes") or 1
    if isinstance(devices, list):
        return len(devices) * int(nodes)
    return int(devices) * int(nodes) if str(devices).isdigit() else None  # "auto" is not known here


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
