"""An extension of the API pages: a default such as ``SLOW_LINK.evaluate`` is shown by its value."""

from __future__ import annotations

from typing import Any

import griffe

from lightning_dopt.strategies.base.replicas import SLOW_LINK


class DefaultValues(griffe.Extension):
    """Replace the attributes of ``SLOW_LINK`` in signatures."""

    def on_function_instance(self, *, func: griffe.Function, **_: Any) -> None:
        """Rewrite the defaults of one function."""
        for parameter in func.parameters:
            owner, _dot, name = str(parameter.default).partition(".")
            if owner == "SLOW_LINK":
                parameter.default = repr(getattr(SLOW_LINK, name))
