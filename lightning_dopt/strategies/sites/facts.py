"""What the sites of a run should have in common besides the model: the user's facts, such as the classes, and learning rates."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from lightning_dopt.lightning import Trainer


def shared_facts(trainer: Trainer) -> dict[str, Any]:
    """Return the results of ``shared_facts()`` of the module and the data module, as they are after a trip through JSON.

    Raises:
        ValueError: one is no mapping of names to JSON values, or the two contradict each other.
    """
    facts: dict[str, Any] = {}
    owners: list[Any] = [trainer.lightning_module, getattr(trainer, "datamodule", None)]
    for owner in owners:
        if not hasattr(owner, "shared_facts"):
            continue
        method, given = f"{type(owner).__name__}.shared_facts()", owner.shared_facts()
        if not isinstance(given, Mapping) or not all(isinstance(name, str) for name in given):
            raise ValueError(f"{method} must return a mapping of names to JSON values")
        for name, value in given.items():
            try:
                plain = json.loads(json.dumps(value, allow_nan=False))
            except (TypeError, ValueError) as error:
                raise ValueError(f"{method}: {name!r} must be a JSON value: {error}") from error
            if facts.setdefault(name, plain) != plain:
                raise ValueError(f"{method}: the module has another value for {name!r}; give the two facts two names")
    return facts


def learning_rates(trainer: Trainer) -> list[float]:
    """Return the distinct learning rates of the optimizers, before any schedule."""
    rates = (group.get("initial_lr", group.get("lr")) for o in trainer.optimizers for group in o.param_groups)
    return sorted({float(f"{float(rate):.6g}") for rate in rates if rate is not None})
