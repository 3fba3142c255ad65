"""The identity of a component as plain data: its class and all its arguments. Checkpoints are matched by it."""

from __future__ import annotations

import ast
import dataclasses
import functools
import re
from collections.abc import Mapping
from typing import Any

from lightning_dopt._utils.part import Part

_BRIEF = 60
"""The most characters of a value in a message."""


def identity(value: Any) -> Any:
    """Return a value as dictionaries, lists, strings and numbers, which ``torch.load(weights_only=True)`` reads.

    A component is ``{"class": name, "arguments": {...}}``, with defaults written out.
    """
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, Part):
        return _component(type(value).__name__, value._identity())
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _component(type(value).__name__, {f.name: getattr(value, f.name) for f in dataclasses.fields(value)})
    if isinstance(value, Mapping):
        return {"entries": {repr(key): identity(entry) for key, entry in value.items()}}
    if isinstance(value, (list, tuple, range)):
        return [identity(entry) for entry in value]
    if isinstance(value, (set, frozenset)):
        return [identity(entry) for entry in sorted(value, key=repr)]
    if hasattr(value, "tolist") and not isinstance(value, type):  # repr rounds and shortens arrays
        return identity(value.tolist())
    return parsed(described(value))


def _component(name: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {"class": name, "arguments": {key: identity(value) for key, value in arguments.items()}}


def difference(stored: Any, value: Any, place: str) -> str | None:
    """Compare a stored identity with a value. An argument that the identity lacks means the default.

    Args:
        stored: From :func:`identity` or :func:`parsed`.
        value: The component, or any argument of one.
        place: Name of the value, for the result.

    Returns:
        The first difference as text, such as ``plan.syncs[0].when.n``; ``None`` if there is none.
    """
    found: str | None = place
    if isinstance(value, Part) and isinstance(stored, dict) and stored.get("class") == type(value).__name__:
        found = _other_argument(stored["arguments"], value, place)
    elif isinstance(value, (list, tuple)) and isinstance(stored, list) and len(stored) == len(value):
        pairs = enumerate(zip(stored, value, strict=True))
        found = next(filter(None, (difference(a, b, f"{place}[{k}]") for k, (a, b) in pairs)), None)
    elif stored == identity(value):
        found = None
    # An identity that was parsed from a text has only what repr shows, such as the path of a file instead of its content.
    return None if found is None or stored == parsed(described(value)) else found


def change(stored: Any, value: Part) -> str:
    """Say in a few words how a component differs from a stored identity, such as ``syncs[0].when.n was 2, and is 3``."""
    place = (difference(stored, value, "") or "").removeprefix(".")
    then = _in_brief(_at(stored, place))
    now = _in_brief(_at(identity(value), place))
    if then == now:
        return f"{place or 'it'} differs"
    return f"{place or 'it'} was {then}, and is {now}"


def _at(data: Any, place: str) -> Any:
    """Return the part of an identity at a place that :func:`difference` names."""
    for name, index in re.findall(r"([^\W\d]\w*)|\[(\d+)\]", place):
        data = data["arguments"].get(name, {"text": "the default"}) if name else data[int(index)]
    return data


def _in_brief(data: Any) -> str:
    if isinstance(data, list):
        return f"a list of {len(data)}"
    if isinstance(data, dict):
        return str(data.get("class", data.get("text", "a dictionary")))[:_BRIEF]
    return repr(data)[:_BRIEF]


def _other_argument(stored: Mapping[str, Any], part: Part, place: str) -> str | None:
    arguments = part._identity()
    defaults = {p.name: identity(p.default) for p in part._parameters() if p.default is not p.empty}
    for name in [*arguments, *stored]:
        if name in part._resolved_later:
            continue
        if name not in arguments or (name not in stored and name not in defaults):
            return f"{place}.{name}"
        if found := difference(stored.get(name, defaults.get(name)), arguments[name], f"{place}.{name}"):
            return found
    return None


def described(value: object) -> str:
    """Return ``repr(value)``, but functions and objects without a ``repr`` by name, not by memory address."""
    if isinstance(value, functools.partial):
        options = [f"{name}={described(v)}" for name, v in value.keywords.items()]
        return f"partial({', '.join([*map(described, (value.func, *value.args)), *options])})"
    name = getattr(value, "__qualname__", None)
    if name is None and type(value).__repr__ is object.__repr__:
        name = type(value).__qualname__
    return name or repr(value)


def parsed(text: str) -> Any:
    """Return the identity that a ``repr`` describes, without the arguments that it leaves out. Nothing is evaluated."""
    code = re.sub(r"<(lambda|locals)>", r"_\1_", text)
    code = re.sub(r"<[^<>]*>", lambda found: repr(re.sub(r" at 0x\w+", "", found[0])), code)
    try:
        return _from_node(ast.parse(code, mode="eval").body)
    except (SyntaxError, ValueError):
        return {"text": text}


def _from_node(node: ast.expr) -> Any:
    if isinstance(node, ast.Call) and not node.args:
        return {"class": ast.unparse(node.func), "arguments": {k.arg: _from_node(k.value) for k in node.keywords}}
    if isinstance(node, (ast.List, ast.Tuple)):
        return [_from_node(entry) for entry in node.elts]
    if isinstance(node, ast.Dict):
        pairs = zip(node.keys, node.values, strict=True)
        return {"entries": {ast.unparse(key): _from_node(entry) for key, entry in pairs if key is not None}}
    try:
        value = ast.literal_eval(node)
    except (ValueError, TypeError):
        return {"text": ast.unparse(node)}
    plain = value is None or isinstance(value, (int, float, str, set))
    return identity(value) if plain else {"text": ast.unparse(node)}
