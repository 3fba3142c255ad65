"""The entry of the command ``dopt``: makes the folder ``lightning_dopt/_command`` the package ``lightning_dopt_command``.

Under a name within ``lightning_dopt`` it would import torch first, which takes seconds.
"""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lightning_dopt._command import (
        LIGHTNING,
        BadInputError,
        Refusal,
        RefusalError,
        __version__,
        as_refusal,
        emulated,
        main,
        overview,
        readings,
        recipe_imports,
        recipes,
        sites,
        slow,
    )

    __all__ = [
        "LIGHTNING",
        "BadInputError",
        "Refusal",
        "RefusalError",
        "__version__",
        "as_refusal",
        "emulated",
        "main",
        "overview",
        "readings",
        "recipe_imports",
        "recipes",
        "sites",
        "slow",
    ]


def _load() -> ModuleType:
    """Load the package in the place of this module."""
    folder = Path(__file__).parent / "lightning_dopt" / "_command"
    spec = spec_from_file_location("lightning_dopt_command", folder / "__init__.py")
    assert spec is not None
    assert spec.loader is not None
    package = sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(package)
    return package


_package = _load()
if __name__ == "__main__":
    _package.main()
