"""The format of stored states.

Each state has an entry ``format``, and passes :func:`migrated` when it is loaded. To change a state, raise :data:`FORMAT`, and
add a step to :mod:`lightning_dopt.migrations.states`.

To detect a changed plan, a checkpoint stores the plan's classes and arguments, the content of a topology's file, the class of
the outer optimizer, and the transport of each message. A function among the arguments is compared by its name. Plans in
hyperparameters load with ``weights_only=True`` (torch 2.6 and later), unless they hold a function or a custom class.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any

from lightning_dopt._utils.identity import identity
from lightning_dopt.errors import RefusalError

EXPORT_KEY = "lightning_dopt.export"
"""The entry of a checkpoint that describes its model for ``dopt export``."""
FORMAT = 10
HEADER = f"lightning_dopt format {FORMAT}, configuration 2"
"""The comment at the top of a saved configuration."""

State = dict[str, Any]


def stamp(**components: Any) -> State:
    """Return the entries that say what a state belongs to: the format, and each component as text (for errors) and as data."""
    texts = {name: repr(component) for name, component in components.items()}
    return {"format": FORMAT, **texts, "identity": {name: identity(value) for name, value in components.items()}}


def migrated(kind: str, state: Mapping[str, Any], into: Any = None) -> State:
    """Return a stored state in the present format. The argument does not change; tensors are shared.

    Args:
        kind: What has written the state, such as ``"engine"``.
        state: The state.
        into: What it is loaded into, for the kinds with a migration that depends on that.

    Raises:
        ValueError: a newer version has written it.
    """
    if state.get("format") == FORMAT:
        return dict(state)
    refuse_newer(state.get("format", 0), f"the stored {kind} state")
    # The migrations build on all layers, and no other run needs them.
    present: State = import_module("lightning_dopt.migrations.states").migrate(kind, state, into)
    return present


def refuse_newer(version: int, what: str) -> None:
    """Check that this version can read a format.

    Raises:
        ValueError: it cannot.
    """
    if version > FORMAT:
        raise RefusalError(
            f"{what} has format {version}, and this lightning_dopt reads formats up to {FORMAT}: update it to continue"
        )
