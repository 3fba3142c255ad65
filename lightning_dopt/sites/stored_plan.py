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
        if isinstance(plan, Plan):
            return plan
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
        if kind.__name__ != stored["class"]:
            continue
        # Another class may have the same name, and refuse these arguments.
        with suppress(TypeError, ValueError):
            made = _create(kind, arguments)
            if difference(stored, made, "it") is None:
                return made
    raise LookupError(stored["class"])


def _create(kind: type[Part], arguments: dict[str, Any]) -> Part:
    """Call a class with stored arguments, in which ``*args`` is a list under its name."""
    named = dict(arguments)
    positional = []
    for parameter in kind._parameters():
        if parameter.kind == parameter.VAR_POSITIONAL:
            positional = named.pop(parameter.name)
    return kind(*positional, **named)


def _subclasses(kind: type[Part]) -> Iterator[type[Part]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
