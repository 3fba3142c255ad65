"""Pickled components, as in the hyperparameters of a checkpoint: their format, and their earlier paths in ``torch.load``."""

from __future__ import annotations

import functools
import pickle
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from typing_extensions import override

from lightning_dopt._utils.part import Part
from lightning_dopt.callbacks import low_rank
from lightning_dopt.checkpoints.format import FORMAT, refuse_newer
from lightning_dopt.migrations import paths

_RENAMED = {"Sync": ("peers", "topology"), "FromFile": ("_inner", "topology")}
"""The earlier and the present name of an attribute, in pickles before format 2."""
_GAINED_ATTRIBUTES = {
    *("After", "Bernoulli", "ByBytes", "Either", "Every", "QSR", "Until", "Gradients", "Count", "OnArrival"),
    *("BlockTopK", "DCTTopK", "EF21", "LowRank", "Sign", "Hierarchical", "RandomGroups"),
}
"""Components with attributes that those pickles lack; the constructor computes them."""


def install() -> None:
    """Give pickles of components a format, and let ``torch.load`` read the package's own, also by earlier paths.

    They hold nothing but their arguments, so ``weights_only=True`` takes them. A function among these is still refused.
    """
    Part.__getstate__ = _state  # type: ignore[attr-defined]
    Part.__setstate__ = _restore  # type: ignore[attr-defined]
    classes = [Part]
    for cls in classes:
        classes += filter(_is_ours, cls.__subclasses__())
    allowed: list[Any] = list(classes)
    if torch.__version__ >= "2.6":  # before, a class has only its own path, and loading is not weights_only by default
        allowed += [(cls, path) for cls in classes for path in paths.earlier_paths(f"{cls.__module__}.{cls.__name__}")]
    torch.serialization.add_safe_globals(allowed)
    torch.load = _with_earlier_paths(torch.load)


def _is_ours(cls: type) -> bool:
    return cls.__module__.startswith("lightning_dopt.")


class _Unpickler(pickle.Unpickler):
    @override
    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("lightning_dopt.") and "." not in name:
            module, _, name = paths.present_path(f"{module}.{name}").rpartition(".")
        return super().find_class(module, name)


def _with_earlier_paths(usual: Callable[..., Any]) -> Callable[..., Any]:
    """Let ``torch.load`` find those of our classes that have moved. Under ``weights_only=True`` it imports nothing."""
    module = SimpleNamespace(Unpickler=_Unpickler, load=pickle.load, __name__=__name__)

    @functools.wraps(usual)
    def load(f: Any, map_location: Any = None, pickle_module: Any = None, **options: Any) -> Any:
        position = f.tell() if hasattr(f, "tell") else None
        try:
            loaded = usual(f, map_location, pickle_module, **options)
        except (ModuleNotFoundError, AttributeError) as error:
            if "'lightning_dopt." not in str(error) or pickle_module not in (None, pickle):
                raise
            if position is not None:
                f.seek(position)
            loaded = usual(f, map_location, module, **options)
        if isinstance(loaded, dict):
            _rename_classes(loaded)
            low_rank.explain_failed_resume(loaded)
        return loaded

    return load


def _rename_classes(checkpoint: dict[Any, Any]) -> None:
    """Rename the classes that ``LightningCLI`` has noted in a checkpoint. No hook runs before their import."""
    for key in ("hyper_parameters", "datamodule_hyper_parameters"):
        arguments = checkpoint.get(key)
        if isinstance(arguments, dict) and isinstance(arguments.get("_class_path"), str):
            arguments["_class_path"] = paths.present_path(arguments["_class_path"])


def _state(part: Part) -> dict[str, Any]:
    return {**vars(part), "_format": FORMAT}


def _restore(part: Part, state: dict[str, Any]) -> None:
    state = dict(state)
    version = state.pop("_format", None)
    kind = type(part)
    if version is not None:
        refuse_newer(version, f"the pickled {kind.__name__}")
    elif _is_ours(kind):
        earlier, present = _RENAMED.get(kind.__name__, ("", ""))
        if earlier in state:
            state[present] = state.pop(earlier)
        if kind.__name__ in _GAINED_ATTRIBUTES:
            state = vars(kind(**{p.name: state[p.name] for p in kind._parameters() if p.name in state})) | state
    vars(part).update(state)
    # An argument that was added since gets its default.
    for parameter in part._parameters():
        if parameter.default is not parameter.empty and not hasattr(part, parameter.name):
            vars(part)[parameter.name] = parameter.default
