"""Remove the nulls with which Arrow gives every tool and call the fields of all others.

``datasets`` writes them into JSON too, so all formats have one rule. A null stays if it is the default of a parameter, an argument
that its tool requires, or a part of arguments that are given as text.
"""

from __future__ import annotations

from typing import Any

from .messages import normalized

_TOOLS = ("tools", "functions")
_CALLS = ("tool_calls", "function_call")


def without_filling(row: Any) -> Any:
    """Clean the tools and the calls of a row in place, and return it."""
    cells = row if isinstance(row, dict) else {"messages": row}
    lists = {
        name: cell for name, cell in cells.items() if isinstance(cell, list) and cell and isinstance(cell[0], dict)
    }
    if not lists:
        return row
    required: dict[str, Any] = {}
    for name in [name for name in lists if normalized(name) in _TOOLS]:
        cells[name] = _without_nulls(lists.pop(name), ["default"])
        for tool in map(_function, cells[name]):
            if isinstance(tool.get("parameters"), dict) and isinstance(tool["parameters"].get("required"), list):
                required[str(tool.get("name"))] = tool["parameters"]["required"]

    def cleaned(call: Any) -> Any:
        if isinstance(call, list):
            return list(map(cleaned, call))
        return _without_nulls(call, required.get(str(_function(call).get("name")), []))

    for messages in lists.values():
        for message in messages:
            if isinstance(message, dict) and message.keys() != {"role", "content"}:
                message.update({key: cleaned(message[key]) for key in message if key.lower() in _CALLS})
    return row


def _function(entry: Any) -> dict[str, Any]:
    """Return the object with the name of a tool or a call."""
    function = entry.get("function") or entry if isinstance(entry, dict) else None
    return function if isinstance(function, dict) else {}


def _without_nulls(value: Any, kept: list[Any]) -> Any:
    if isinstance(value, list):
        return [_without_nulls(entry, kept) for entry in value]
    if not isinstance(value, dict):
        return value
    return {key: _without_nulls(inner, kept) for key, inner in value.items() if inner is not None or key in kept}
