"""Finds the weights of a module that are pretrained, so that sites need not upload them."""

from __future__ import annotations

import os
from typing import Any

from torch import nn

from lightning_dopt.sites.pretrained import from_mapping, from_transformers


class Pretrained:
    """The result of the module's ``pretrained_weights()``, or else the weights of its models of ``transformers``.

    They are loaded when the first one is asked for, and kept as long as this object.
    """

    def __init__(self, module: nn.Module) -> None:
        hook: Any = getattr(module, "pretrained_weights", None)
        self.models: list[dict[str, Any]] = []
        """The models in which an export finds the pretrained weights."""
        if hook is None:
            self.models = _models(module)
            self.lookup = from_transformers(self.models, download=False)
        else:
            self.lookup = from_mapping(hook)


def _models(module: nn.Module) -> list[dict[str, Any]]:
    """Describe the outermost models of ``transformers`` that have a name."""
    found: list[dict[str, Any]] = []
    for path, part in module.named_modules():
        kinds = [kind for kind in type(part).__mro__ if kind.__module__.startswith("transformers.models.")]
        if not kinds:
            continue
        name = str(getattr(part, "name_or_path", "") or "")
        is_nested = any(path.startswith(model["prefix"]) for model in found)
        if not name or is_nested:
            continue
        if os.path.isdir(name):
            name = os.path.abspath(name)
        revision = getattr(part.config, "_commit_hash", None) or "main"
        found.append({"prefix": f"{path}.", "class": kinds[0].__name__, "name": name, "revision": revision})
    return found
