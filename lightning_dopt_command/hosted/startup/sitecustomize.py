"""Let ``Trainer(strategy="slow_link")`` work in a program that never imports ``lightning_dopt``, such as a library's command.

Python runs this file at its start. The package is imported only when a Trainer asks for the names of the strategies, and for
the one of Lightning's two packages that this Trainer is of. The command may start interpreters that have neither.

Under ``dopt host`` and ``dopt join`` it also seeds the global generators, each when it is imported.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from typing import Any

_HERE = os.path.dirname(os.path.abspath(__file__))


def _import_when_asked(registry: Any, package: str) -> None:
    def available_strategies() -> Any:
        del registry.available_strategies
        if "lightning_dopt" not in sys.modules and find_spec("lightning_dopt"):
            os.environ.setdefault("DOPT_LIGHTNING", package)
            import_module("lightning_dopt")
        return registry.available_strategies()

    registry.available_strategies = available_strategies


def _run_file(name: str, folders: list[str]) -> Any:
    """Return a module from one of these folders, if they have it."""
    spec = PathFinder.find_spec(name, folders)
    if spec is None or spec.loader is None:
        return None
    module = module_from_spec(spec)
    if name == "sitecustomize":
        sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def _start() -> None:
    # The files are run by their paths, since this interpreter may lack the package.
    package = os.path.dirname(os.path.dirname(_HERE))
    after_import = _run_file("import_hooks", [package]).after_import
    after_import(
        "lightning.pytorch.strategies", lambda module: _import_when_asked(module.StrategyRegistry, "lightning")
    )
    after_import(
        "pytorch_lightning.strategies", lambda module: _import_when_asked(module.StrategyRegistry, "pytorch_lightning")
    )
    if "DOPT_STOP_REQUESTS" in os.environ:  # on Windows
        _run_file("signals", [os.path.join(package, "system")]).listen()
    # The workers that a rank starts must not all draw the same numbers.
    rank = f"{os.environ.get('LOCAL_RANK', '0')} {os.environ.get('TORCHELASTIC_RUN_ID')}"
    if (seed := int(os.environ.get("_DOPT_SEED", "0"))) and os.environ.get("_DOPT_SEEDED") != rank:
        os.environ["_DOPT_SEEDED"] = rank
        after_import("random", lambda module: module.seed(seed))
        after_import("numpy.random", lambda module: module.seed(seed))
        after_import("torch", lambda module: module.default_generator.manual_seed(seed))
    _run_file("sitecustomize", [folder for folder in sys.path if os.path.abspath(folder) != _HERE])


if __name__ == "sitecustomize":
    _start()
