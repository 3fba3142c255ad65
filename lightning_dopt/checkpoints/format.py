"""The format of stored states.

Format 0 is that of a74730a, 1 that of 0f58a2f, 2 that of 0.1.0. States have an entry ``format`` from 2 on.
From 3 on, the file of a rank may refer to tensors in other files of its save. From 4 on, ``slow_link`` has its isotropic rule.
From 5 on, that rule takes the roles of parameters from their modules. From 6 on, the files of replicas end in
``.replica``, and an engine stores whether it sends shares, scales the steps of tables and selects buffers.
From 7 on, the ladder of a new run tells latency from bandwidth. From 8 on, the outer step of a new run suits fine-tunes.

To change a state, raise :data:`FORMAT`, and add a step to the migrations in ``_earlier/formats.py``.

To detect a changed plan, a checkpoint stores the plan's classes and arguments, the content of a topology's file, the class of
the outer optimizer, and the transport of each message. A function among the arguments is compared by its name. Plans in
hyperparameters load with ``weights_only=True`` (torch 2.6 and later), unless they hold a function or a custom class.
"""

from __future__ import annotations

from typing import Any

from lightning_dopt._utils.identity import identity
from lightning_dopt.errors import RefusalError

EXPORT_KEY = "lightning_dopt.export"
"""The entry of a checkpoint that describes its model for ``dopt export``."""
FORMAT = 8

State = dict[str, Any]


def stamp(**components: Any) -> State:
    """Return the entries that say what a state belongs to: the format, and each component as text (for errors) and as data."""
    texts = {name: repr(component) for name, component in components.items()}
    return {"format": FORMAT, **texts, "identity": {name: identity(value) for name, value in components.items()}}


def refuse_newer(version: int, what: str) -> None:
    """Check that this version can read a format.

    Raises:
        ValueError: it cannot.
    """
    if version > FORMAT:
        raise RefusalError(
            f"{what} has format {version}, and this lightning_dopt reads formats up to {FORMAT}: update it to continue"
        )
