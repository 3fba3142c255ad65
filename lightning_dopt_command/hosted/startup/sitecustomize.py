"""Let ``Trainer(strategy="slow_link")`` work in a program that never imports ``lightning_dopt``, such as a library's command.

Python runs this file at its start. The package is imported only when a Trainer asks for the names of the strategies, and for
the one of Lightning's two packages that this Trainer is of. The command may start interpreters that have neither.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any

_REGISTRIES = {"lightning.pytorch.strategies": "lightning", "pytorch_lightning.strategies": "pytorch_lightning"}


class _RegistryFinder:
    """Finds the modules with Lightning's registries as Python would, and changes them once they are loaded."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _REGISTRIES else None
        if spec is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            _import_when_asked(module.StrategyRegistry, _REGISTRIES[name])

        loader.exec_module = exec_module
        return spec


def _import_when_asked(registry: Any, package: str) -> None:
    def available_strategies() -> Any:
        del registry.available_strategies
        if "lightning_dopt" not in sys.modules and find_spec("lightning_dopt"):
            os.environ.setdefault("DOPT_LIGHTNING", package)
            import_module("lightning_dopt")
        return registry.available_strategies()

    registry.available_strategies = available_strategies


def _listen_to_launcher() -> None:
    """Receive requests to stop on Windows. The file is run by its path, since this interpreter may lack the package."""
    package = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    spec = PathFinder.find_spec("signals", [os.path.join(package, "system")])
    if spec is not None and spec.loader is not None:
        module = module_from_spec(spec)
        spec.loader.exec_module(module)
        module.listen()


def _run_hidden_file() -> None:
    """Run the ``sitecustomize`` that Python would have found without this one."""
    here = os.path.dirname(os.path.abspath(__file__))
    spec = PathFinder.find_spec("sitecustomize", [folder for folder in sys.path if os.path.abspath(folder) != here])
    if spec is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _RegistryFinder)
    if "DOPT_STOP_REQUESTS" in os.environ:
        _listen_to_launcher()
    _run_hidden_file()
