"""Tell the user what to write if a Trainer of the other Lightning package gets one of our strategies."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import PACKAGE, _private

_OTHER = "pytorch_lightning" if PACKAGE == "lightning" else "lightning.pytorch"
_CONNECTOR = f"{_OTHER}.trainer.connectors.accelerator_connector"


class OtherPackage:
    """Checks the Trainers of that package, also if it is imported later, as it is in a sorted list of imports.

    Args:
        is_ours: Recognizes our names and objects.
    """

    def __init__(self, is_ours: Callable[[object], bool]) -> None:
        self._is_ours = is_ours

    def watch(self) -> None:
        """Begin now, or at the import."""
        if _CONNECTOR in sys.modules:
            _private.before_choice_of_strategy(sys.modules[_CONNECTOR], self._check)
        elif not any(isinstance(finder, OtherPackage) for finder in sys.meta_path):
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See ``importlib.abc.MetaPathFinder``."""
        spec = PathFinder.find_spec(name, path) if name == _CONNECTOR else None
        if spec is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            self.watch()

        loader.exec_module = exec_module
        return spec

    def _check(self, strategy: object) -> None:
        is_its_own = isinstance(strategy, str) and strategy in sys.modules[_CONNECTOR].StrategyRegistry
        if self._is_ours(strategy) and not is_its_own:
            other = _OTHER.partition(".")[0]
            raise RefusalError(
                f"lightning_dopt builds on {PACKAGE!r}, and this Trainer is of {other!r}: make `import {other}  # isort: skip` "
                f"the first import of your script, or set DOPT_LIGHTNING={other}"
            )
