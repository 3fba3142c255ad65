"""Let an interpreter that a test has started import Lightning and exit sooner; see ``quick_starts.pth``."""

import atexit
import gc
import os
import sys
from importlib.machinery import PathFinder

UNUSED = ("matplotlib", "scipy", "torchvision", "transformers")
"""torchmetrics imports those that are installed, for plots and for metrics of sound, images and text."""


def install():
    """With ``SHORTCUTS=0``, as in ``make test``, the interpreter imports and exits as for users."""
    # The imports create millions of objects that all stay, and searching them would take a third of the time.
    gc.set_threshold(200_000, 5, 5)
    if os.environ.get("SHORTCUTS") != "0":
        atexit.register(gc.freeze)
        sys.meta_path.insert(0, _PlainTorchmetrics)


class _PlainTorchmetrics:
    """Imports torchmetrics as if none of :data:`UNUSED` were installed. All other code still finds them."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        spec = PathFinder.find_spec(name, path) if name == "torchmetrics" else None
        if spec is not None:
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: _without_unused(execute, module)
        return spec


def _without_unused(execute, module):
    from lightning_utilities.core.imports import RequirementCache, package_available

    is_met = RequirementCache.__bool__
    hidden = [name for name in UNUSED if name not in sys.modules]
    RequirementCache.__bool__ = lambda cache: not (cache.requirement or "").startswith(UNUSED) and is_met(cache)
    sys.modules.update(dict.fromkeys(hidden))
    try:
        execute(module)
    finally:
        RequirementCache.__bool__ = is_met
        package_available.cache_clear()
        for name in hidden:
            del sys.modules[name]
