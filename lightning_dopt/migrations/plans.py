"""The migration of the identities of plans, which checkpoints and hosted runs store with every option."""

from __future__ import annotations

from typing import Any

REMOVED_GAINS = {"table_gain": 1.4, "head_gain": 1.2, "adapter_gain": 2.8}
"""Earlier options of ``BoundedNesterov``, with the defaults at which they had today's rule."""


def without_removed_options(stored: Any) -> Any:
    """Return an identity without the options that its components have lost. Senders applied those, so no state depends on them."""
    if isinstance(stored, list):
        return [without_removed_options(entry) for entry in stored]
    if not isinstance(stored, dict):
        return stored
    if stored.get("class") == "BoundedNesterov":
        return stored | {"arguments": {k: v for k, v in stored["arguments"].items() if k not in REMOVED_GAINS}}
    return {name: without_removed_options(entry) for name, entry in stored.items()}
