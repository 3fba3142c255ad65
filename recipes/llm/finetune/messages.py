"""Turn the value of a cell into a text as it was typed, or into messages in the form that chat templates take."""

from __future__ import annotations

import json
import math
import re
from contextlib import suppress
from functools import lru_cache
from typing import Any

from lightning_dopt.errors import RefusalError

Message = dict[str, Any]
"""Has ``role`` and ``content``. An answer may have ``reasoning_content``, ``tool_calls``, and ``weight`` 0."""

REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")
_ROLE_KEYS = ("role", "from", "speaker")
_CONTENT_KEYS = ("content", "value", "text")
_WEIGHT_KEYS = ("weight", "train", "training", "loss", "loss_mask")
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai", "function_call"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation"), "tool"),
}
_PYTHON_MESSAGES = re.compile(r"\s*(array\()?\[?\s*\{'(role|from|speaker|content|value)':.*\}\s*(\].*)?", re.DOTALL)
_PYTHON_ROLE = re.compile(rf"'({'|'.join(_ROLE_KEYS)})':\s*'({'|'.join(_ROLES)})'")


class Number(float):
    """A number of JSON that keeps its spelling: the answer ``1.10`` is not ``1.1``."""

    __slots__ = ("spelling",)  # a row may have thousands
    spelling: str

    def __new__(cls, spelling: str) -> Number:
        """Parse the number."""
        number = super().__new__(cls, spelling)
        number.spelling = spelling
        return number


def normalized(name: str) -> str:
    """Return a column name without case and surrounding spaces."""
    return name.strip().lower()


@lru_cache(maxsize=16)
def spellings(names: tuple[str, ...]) -> dict[str, str]:
    """Return the names of a row's columns by their :func:`normalized` forms. Most rows of a file have the same."""
    return {normalized(name): name for name in names}


def is_empty(value: Any) -> bool:
    """Check for an empty cell; pandas writes it as NaN."""
    if isinstance(value, str):
        return not value or value.isspace()
    return value is None or value == [] or (isinstance(value, float) and math.isnan(value))


def is_chat(value: Any) -> bool:
    """Check for a list of messages."""
    if not isinstance(value, list) or not value:
        return False
    first = value[0]
    return isinstance(first, dict) and any(normalized(key) in _ROLE_KEYS for key in first)


def refuse_python_messages(value: Any, column: str) -> None:
    """Refuse messages that pandas has saved as text. numpy leaves out commas and entries there, so they are not parsed."""
    if isinstance(value, str) and _PYTHON_MESSAGES.fullmatch(value) and _PYTHON_ROLE.search(value):
        advice = 'save the table with to_json(orient="records", lines=True) or to_parquet'
        raise RefusalError(f"{column!r} has messages as Python prints them, {value[:40]!r}; {advice}")


def as_text(value: Any, what: str) -> str:
    r"""Return a text with all its spaces, and with ``\n`` between its lines.

    Raises:
        ValueError: the value is no text; the message begins with ``what``.
    """
    if isinstance(value, list):
        parts = [_object(part) for part in value]
        if all(isinstance(part, dict) and part.get("type") == "text" for part in parts):
            value = "".join(str(part.get("text") or "") for part in parts)
    if is_empty(value):
        return ""
    if not isinstance(value, (str, int, float)):
        raise RefusalError(f"{what} must be a text, not {str(value)[:60]!r}")
    if isinstance(value, bool):
        return json.dumps(value)
    text = value.spelling if isinstance(value, Number) else str(value)
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise RefusalError(f"{what} has half of a character, {text[error.start]!a}") from error
    return text.replace("\r\n", "\n")


def as_list(value: Any, column: str) -> list[Any]:
    """Return a list; tables hold it, or each of its objects, as JSON.

    Raises:
        ValueError: the value is no list.
    """
    refuse_python_messages(value, column)
    parsed = value
    if isinstance(value, str):
        try:
            parsed = json.loads(value, strict=False)
        except json.JSONDecodeError as error:
            raise RefusalError(f"{column!r} must be a list, or one written as JSON ({error.msg})") from error
    if not isinstance(parsed, list):
        raise RefusalError(f"{column!r} must be a list, not {str(value)[:60]!r}")
    return [_object(entry) for entry in parsed]


def as_chat(value: Any) -> list[Message] | None:
    """Return the messages in a cell, or ``None`` if it holds something else."""
    if isinstance(value, str) and not value.lstrip().startswith("["):
        return None
    try:
        entries = as_list(value, "")
    except ValueError:
        return None
    has_content = is_chat(entries) and any(normalized(key) in _CONTENT_KEYS for key in entries[0])
    if has_content or is_chat(value):
        return as_messages(entries)
    return None


def as_messages(entries: list[Any]) -> list[Message]:
    """Convert the messages of a chat.

    Raises:
        ValueError: names the message and the cause.
    """
    return [_message(message, f"message {number}") for number, message in enumerate(entries, 1)]


def _object(value: Any) -> Any:
    """Parse a JSON object in a text; return anything else as it is."""
    if isinstance(value, str) and value.lstrip().startswith("{"):
        with suppress(json.JSONDecodeError):
            return json.loads(value, strict=False)
    return value


def _message(given: Any, what: str) -> Message:
    is_plain = isinstance(given, dict) and len(given) == 2 and given.get("role") in ("system", "user", "assistant")
    if is_plain and isinstance(given.get("content"), str):
        return {"role": given["role"], "content": as_text(given["content"], f"the content of {what}")}
    cells = {}
    if isinstance(given, dict):
        cells = {normalized(key): value for key, value in given.items()}
    message = {key: value for key, value in cells.items() if not is_empty(value)}
    role = _pop(message, _ROLE_KEYS)
    calls = _pop(message, ("tool_calls", "function_call"))
    has_content = calls is not None or any(key in cells for key in _CONTENT_KEYS)
    if role is None or not has_content:
        raise RefusalError(f"{what} must have a 'role' and a 'content', not {str(given)[:60]!r}")
    name = normalized(str(role))
    if name not in _ROLES:
        raise RefusalError(f"{what} has the role {role!r}; expected system, user, assistant or tool")
    content = _pop(message, _CONTENT_KEYS)
    if name == "function_call":
        calls = content
        content = None
    weight = _pop(message, _WEIGHT_KEYS)
    reasoning = _pop(message, REASONING_KEYS)
    message |= {"role": _ROLES[name], "content": as_text(content, f"the content of {what}")}
    if message["role"] == "assistant" and weight is not None and not _is_trained(weight, what):
        message["weight"] = 0
    if reasoning is not None:
        message["reasoning_content"] = as_text(reasoning, f"the reasoning of {what}")
    calls = _calls(calls, what)
    if calls:
        message["tool_calls"] = calls
    return message


def _pop(cells: dict[str, Any], keys: tuple[str, ...]) -> Any:
    """Remove and return the value of the first key that is present."""
    return next((cells.pop(key) for key in keys if key in cells), None)


def _is_trained(weight: Any, what: str) -> bool:
    spelled = normalized(str(weight)).removesuffix(".0")
    if spelled not in ("0", "false", "1", "true"):
        raise RefusalError(f"{what} has the weight {weight!r}; it must be 0 or 1")
    return spelled in ("1", "true")


def _calls(value: Any, what: str) -> list[dict[str, Any]]:
    """Return tool calls with ``type`` and ``function``, which has the ``name``, and the ``arguments`` as an object."""
    value = _object(value)
    if isinstance(value, dict):
        return [_call(value, what)]
    return [_call(entry, what) for entry in as_list(value or [], f"the tool calls of {what}")]


def _call(entry: Any, what: str) -> dict[str, Any]:
    function = None
    if isinstance(entry, dict):
        function = _object(entry.get("function") or entry)
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise RefusalError(f"a tool call of {what} must have a 'name', not {str(entry)[:60]!r}")
    given = function.get("arguments", function.get("parameters"))
    arguments = {} if is_empty(given) else _object(given)
    if not isinstance(arguments, dict):
        raise RefusalError(f"the arguments of a tool call of {what} must be a JSON object, not {str(given)[:60]!r}")
    call = {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
    if entry.get("id"):
        return {"id": entry["id"], **call}
    return call
