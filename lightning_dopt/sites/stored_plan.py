"""The plan of a run, from its manifest: an export needs it to replay rounds."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from lightning_dopt._utils.identity import difference
from lightning_dopt._utils.part import Part
from lightning_dopt.plan import Plan


def stored_plan(stored: Any) -> Plan | None:
    """Return the plan with this identity; ``None`` if it has a function, or a component that this process lacks."""
    with suppress(LookupError):
        plan = _rebuilt(stored)
        return plan if isinstance(plan, Plan) else None
    return None


def _rebuilt(stored: Any) -> Any:
    """Rebuild a stored value. Only components that are imported already are created: the store must not choose code to run."""
    if isinstance(stored, list):
        return [_rebuilt(entry) for entry in stored]
    if not isinstance(stored, dict):
        return stored
    if "entries" in stored:
        return {ast.literal_eval(key): _rebuilt(entry) for key, entry in stored["entries"].items()}
    arguments = {name: _rebuilt(value) for name, value in stored["arguments"].items()}
    for kind in _subclasses(Part):
        if kind.__name__ == stored["class"]:
            listed = [p.name for p in kind._parameters() if p.kind == p.VAR_POSITIONAL]
            named = {name: value for name, value in arguments.items() if name not in listed}
            with suppress(TypeError, ValueError):  # another class of this name
                made = kind(*(arguments[listed[0]] if listed else ()), **named)
                if difference(stored, made, "it") is None:
                    return made
    raise LookupError(stored["class"])


def _subclasses(kind: type[Part]) -> Iterator[type[Part]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
