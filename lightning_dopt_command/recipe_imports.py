"""``recipes.X`` as another name of ``lightning_dopt.recipes.X``, unless the user has a ``recipes.X`` of their own.

Configurations and checkpoints hold the short name. Both names give the same module, so that no class exists twice.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType

_ROOT = Path(__file__).resolve().parents[1]
_INSTALLED = _ROOT / "lightning_dopt" / "recipes"

FOLDER = _INSTALLED if (_INSTALLED / "__init__.py").exists() else _ROOT / "recipes"
"""Where the recipes are: inside the installed package, or beside it in a checkout."""


def install() -> None:
    """Make the short names importable."""
    if _ShortNames not in map(type, sys.meta_path):
        sys.meta_path.insert(0, _ShortNames())


def import_short_name(package: str) -> None:
    """Import a package of recipes under its short name too: Lightning loads a checkpoint only if its class path is imported."""
    name, finder = package.removeprefix("lightning_dopt."), _ShortNames()
    if name != package and finder.find_spec("recipes", None) is not None:  # never the user's own code
        with suppress(ModuleNotFoundError):  # the user's `recipes` is imported, and no package
            import_module(name)


class _ShortNames(MetaPathFinder):
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        top, *parts = name.split(".")
        if top != "recipes":
            return None
        file = file_of(parts)
        if not file.exists() or _is_other_code(PathFinder.find_spec(name, path), file):
            return None
        if name == "recipes" and any(_is_other_code(spec, file) for spec in self._others(name)):
            return None
        loader = _SameModule(f"lightning_dopt.{name}", str(file))
        folders = None
        if file.stem == "__init__":
            folders = [str(file.parent)]
        return spec_from_file_location(name, file, loader=loader, submodule_search_locations=folders)

    def _others(self, name: str) -> list[ModuleSpec | None]:
        """What the other finders have under a top-level name; editable installs bring their own."""
        return [
            f.find_spec(name, None) for f in sys.meta_path if not isinstance(f, _ShortNames) and hasattr(f, "find_spec")
        ]


def _is_other_code(spec: ModuleSpec | None, file: Path) -> bool:
    if spec is None:
        return False
    if spec.origin is not None:
        return Path(spec.origin).resolve() != file
    # A folder without __init__.py may hold nothing but configurations.
    return any(any(Path(folder).rglob("*.py")) for folder in spec.submodule_search_locations or ())


def file_of(parts: Sequence[str]) -> Path:
    """Return the file that a module or a package of recipes would have."""
    path = FOLDER.joinpath(*parts)
    if (path / "__init__.py").exists():
        return path / "__init__.py"
    return path.with_suffix(".py")


def code_that_runs(module: str) -> CodeType:
    """Return code that does what ``python -m module`` does."""
    return compile(f"import runpy; runpy.run_module({module!r}, run_name='__main__', alter_sys=True)", module, "exec")


class _SameModule(SourceFileLoader):
    """Imports the module under its full name, ``self.name``. ``python -m`` asks for the code instead."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self.name)

    def get_code(self, name: str) -> CodeType:
        return code_that_runs(self.name)
