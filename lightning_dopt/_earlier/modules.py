"""Earlier modules, and earlier names in modules. They are real modules, which ``from ... import`` and pickles need."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from lightning_dopt._earlier import table
from lightning_dopt._earlier.lookup import PACKAGE, deprecated, resolve, spelling


class EarlierModules:
    """Finds and creates the modules of :data:`table.MODULES`. It is the last of ``sys.meta_path``."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See ``importlib.abc.MetaPathFinder``."""
        package, _, inner = name.partition(".")
        if package != PACKAGE or inner not in table.MODULES:
            return None
        has_modules = any(other.startswith(f"{inner}.") for other in table.MODULES)
        return ModuleSpec(name, self, is_package=has_modules)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """See ``importlib.abc.Loader``."""

    def exec_module(self, module: ModuleType) -> None:
        """See ``importlib.abc.Loader``."""
        inner = module.__name__.partition(".")[2]
        target = table.MODULES[inner]
        own = [row for row in table.NAMES if inner in row.modules]
        deprecated(module.__name__, spelling(target) if target else own[0].advice)
        present = resolve(target) if target else ModuleType(inner)
        names = getattr(present, "__all__", [name for name in vars(present) if not name.startswith("_")])
        vars(module).update(__all__=sorted({*names, *(row.name for row in own)}), __getattr__=partial(_find, inner))


def install() -> None:
    """Add the finder, and a ``__getattr__`` to each imported module that has lost a name or a module."""
    if not any(isinstance(finder, EarlierModules) for finder in sys.meta_path):
        sys.meta_path.append(EarlierModules())
    owners = {name.rpartition(".")[0] for name in table.MODULES} | {m for row in table.NAMES for m in row.modules}
    for owner in owners:
        module = sys.modules.get(_joined(PACKAGE, owner))
        if module is not None:
            vars(module).setdefault("__getattr__", partial(_find, owner))


def _find(module: str, name: str) -> Any:
    """Return an attribute that a module does not have itself."""
    path = _joined(module, name)
    for row in table.NAMES:
        if row.name == name and module in row.modules:
            deprecated(spelling(path), row.advice or spelling(row.target))
            return resolve(row.target)
    if path in table.MODULES:
        return importlib.import_module(spelling(path))
    target = table.MODULES.get(module)
    if target is not None and not name.startswith("__") and hasattr(resolve(target), name):
        return getattr(resolve(target), name)
    raise AttributeError(f"module {_joined(PACKAGE, module)!r} has no attribute {name!r}")


def _joined(first: str, second: str) -> str:
    return ".".join(filter(None, (first, second)))
