"""Put off ``import lightning_dopt`` until it is known which of Lightning's two packages the program uses.

Our classes derive from those of one package, and sorted imports put us before ``pytorch_lightning``. So if neither has been
imported, the package stays empty until one of its names or modules is used, a Trainer is made, or ``lightning`` is imported.
This file imports nothing of the package, since that would count as a use.
"""

from __future__ import annotations

import dis
import functools
import importlib
import os
import pickle
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

from lightning_dopt_command.import_hooks import after_import

_OURS = "lightning_dopt"
_UNIFIED = "lightning"
_STANDALONE = "pytorch_lightning"
_PACKAGE_OF = {"lightning.pytorch": _UNIFIED, _STANDALONE: _STANDALONE}

_lock = threading.RLock()
_hooks = ExitStack()


def _known_at_import() -> str | None:
    """Return the package that the variable names, or else the one that was imported first.

    Raises:
        ImportError: ``DOPT_LIGHTNING`` has another value.
    """
    named = os.environ.get("DOPT_LIGHTNING", "")
    if named not in ("", _UNIFIED, _STANDALONE):
        raise ImportError(f"DOPT_LIGHTNING={named!r}: must be 'lightning' or 'pytorch_lightning'")
    return named or next((_PACKAGE_OF[name] for name in list(sys.modules) if name in _PACKAGE_OF), None)


def _named_by_importer() -> str | None:
    """Return the package in the import statements of the nearest file that is importing us and has only one of them."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name != "<module>":
            continue
        imports = (each.argval for each in dis.get_instructions(frame.f_code) if each.opname == "IMPORT_NAME")
        packages = {name.partition(".")[0] for name in imports} & {_UNIFIED, _STANDALONE}
        if len(packages) == 1:
            return packages.pop()
    return None


chosen = _known_at_import()
"""``"lightning"`` or ``"pytorch_lightning"``; ``None`` while the package waits."""
_expected = chosen or _named_by_importer()


def wait() -> None:
    """Watch for all that needs the whole package."""
    sys.modules[_OURS].__class__ = _WaitingPackage
    sys.meta_path.insert(0, _ModuleFinder())
    after_import("torch", _watch_loads)
    after_import(_STANDALONE, _watch_trainers)
    if _expected == _STANDALONE:
        # A library may import lightning for its own ends.
        after_import(_UNIFIED, lambda module: _watch_trainers(module.pytorch))
    else:
        after_import(_UNIFIED, lambda _: _complete(_UNIFIED))


def _complete(package: str | None = None) -> None:
    """Run the rest of the import, once: for the given package, or else for the most likely one."""
    global chosen
    with _lock:
        if chosen is not None:
            return
        chosen = package or _expected or _known_at_import() or _UNIFIED
        _hooks.close()
        try:
            ours = importlib.reload(sys.modules[_OURS])
        except BaseException:
            chosen = None  # so that the next use has the same error, not a missing name
            raise
        ours.__class__ = ModuleType


class _WaitingPackage(ModuleType):
    """The package before its names exist."""

    def __getattr__(self, name: str) -> Any:
        # Tools probe all imported modules for private names.
        if not name.startswith("_"):
            _complete()
        return ModuleType.__getattribute__(self, name)  # super() fails once the class has changed

    def __dir__(self) -> list[str]:
        _complete()
        return list(vars(self))


class _ModuleFinder:
    """Completes the package before one of its modules is imported."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if chosen is not None or not name.startswith(f"{_OURS}."):
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None or spec.loader is None:
            return None

        def exec_module(module: ModuleType) -> None:
            # The package itself imports most modules, and none may run twice. Python takes what sys.modules has afterwards.
            del sys.modules[name]
            _complete()
            importlib.import_module(name)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def _replace(owner: Any, name: str, function: Callable[..., Any]) -> None:
    """Replace a function while the package waits. If others wrap it meanwhile, their wrapper stays."""
    usual = getattr(owner, name)

    def undo() -> None:
        if getattr(owner, name) is function:
            setattr(owner, name, usual)

    if chosen is None:
        setattr(owner, name, function)
        _hooks.callback(undo)


def _watch_trainers(pytorch: ModuleType) -> None:
    """Complete the package when a Trainer asks for the names of the strategies."""
    registry = pytorch.strategies.StrategyRegistry
    usual = registry.available_strategies

    def available_strategies() -> Any:
        _complete(_PACKAGE_OF[pytorch.__name__])
        return usual()

    _replace(registry, "available_strategies", available_strategies)


def _watch_loads(torch: ModuleType) -> None:
    """Complete the package if ``torch.load`` meets our components, which it reads only after the import."""
    usual = torch.load

    @functools.wraps(usual)
    def load(f: Any, *args: Any, **kwargs: Any) -> Any:
        if chosen is not None:
            return usual(f, *args, **kwargs)
        position = f.tell() if hasattr(f, "tell") else None
        try:
            return usual(f, *args, **kwargs)
        except (pickle.UnpicklingError, ModuleNotFoundError, AttributeError) as error:
            if _OURS not in str(error):
                raise
        _complete()
        if position is not None:
            f.seek(position)
        return torch.load(f, *args, **kwargs)

    _replace(torch, "load", load)
