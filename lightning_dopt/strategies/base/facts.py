"""Facts from the user's code that all ranks and sites of a run must have in common, such as the names of the classes."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Trainer


def shared_facts(trainer: Trainer) -> dict[str, Any]:
    """Return the :func:`facts_of` the module and the data module."""
    return facts_of(trainer.lightning_module, getattr(trainer, "datamodule", None))


def facts_of(*owners: Any) -> dict[str, Any]:
    """Return the results of ``shared_facts()`` of the owners that have it, as they are after a trip through JSON.

    Raises:
        ValueError: a result is no mapping of names to JSON values, or two contradict each other.
    """
    facts: dict[str, Any] = {}
    for owner in owners:
        if not hasattr(owner, "shared_facts"):
            continue
        method = f"{type(owner).__name__}.shared_facts()"
        given = owner.shared_facts()
        if not isinstance(given, Mapping) or not all(isinstance(name, str) for name in given):
            raise RefusalError(f"{method} must return a mapping of names to JSON values")
        for name, value in given.items():
            try:
                plain = json.loads(json.dumps(value, allow_nan=False))
            except (TypeError, ValueError) as error:
                raise RefusalError(f"{method}: {name!r} must be a JSON value: {error}") from error
            if facts.setdefault(name, plain) != plain:
                raise RefusalError(f"{method}: the module has another value for {name!r}; give the two facts two names")
    return facts


def refuse_unequal_facts(who: str, one: Mapping[str, Any], other: Mapping[str, Any]) -> None:
    """Compare two results of :func:`shared_facts`.

    Raises:
        ValueError: the facts differ between ranks.
    """
    for name in {**one, **other}:
        here = _as_text(one, name)
        there = _as_text(other, name)
        if here != there:
            position = len(os.path.commonprefix([here, there]))  # noqa: RUF071  they are no paths
            raise RefusalError(
                f"{who} differ in {name!r} of shared_facts(), {_excerpt(here, position)} and {_excerpt(there, position)}: "
                "give all the same data and configuration"
            )


def _as_text(facts: Mapping[str, Any], name: str) -> str:
    if name not in facts:
        return "missing"
    return json.dumps(facts[name], sort_keys=True)


def _excerpt(text: str, position: int) -> str:
    """Return the part of a long text around a position."""
    start = max(position - 30, 0)
    end = start + 80
    excerpt = text[start:end]
    if start > 0:
        excerpt = "..." + excerpt
    if end < len(text):
        excerpt += "..."
    return excerpt
