"""Turn a row with any of the usual column names into a text or a chat."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ...sites import InputError

Message = dict[str, Any]


@dataclass(frozen=True)
class Text:
    """A document, or a piece of a long one."""

    text: str
    starts: bool = True
    ends: bool = True


@dataclass(frozen=True)
class Chat:
    """Messages with ``role`` and ``content``, and the tools that the assistant may call."""

    messages: list[Message]
    tools: list[Any] | None = None


Record = Text | Chat

_CHATS = ("messages", "conversations", "conversation", "chat", "dialog", "dialogue")
_PROMPTS = ("prompt", "instruction", "question", "query", "user", "input")
_ANSWERS = ("completion", "output", "response", "answer", "assistant", "target")
_CONTEXTS = ("input", "context")
_TEXTS = ("text", "content", "document", "body")
_ROLE_KEYS = ("role", "from", "speaker")
_CONTENT_KEYS = ("content", "value", "text")
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation"), "tool"),
}


def normalized(name: str) -> str:
    """Return a column name without case and surrounding spaces."""
    return name.strip().lower()


class Columns:
    """Chooses the columns of a row that are trained on.

    Args:
        names: One column with texts or chats, or two with prompts and answers; ``None`` recognizes the usual names.

    Raises:
        InputError: another number of names.
    """

    def __init__(self, names: Sequence[str] | None) -> None:
        if names is not None and len(names) not in (1, 2):
            raise InputError(f"--data.columns={list(names)}: must be [TEXT], [CHAT] or [PROMPT,ANSWER]")
        self.names = None if names is None else [normalized(name) for name in names]

    def fit(self, names: Iterable[str]) -> list[str]:
        """Return the one or two of these columns that are trained on, or none."""
        present = {normalized(name) for name in names}
        if self.names is not None:
            return self.names if present.issuperset(self.names) else []
        chats, prompts, answers, texts = (
            [name for name in known if name in present][:1] for known in (_CHATS, _PROMPTS, _ANSWERS, _TEXTS)
        )
        return chats or (prompts + answers if prompts and answers else texts)

    def lacking(self, names: Iterable[str]) -> str:
        """Say that a row with these columns has none to train on."""
        found = ", ".join(repr(name[:30]) for name in list(names)[:8])
        if self.names is not None:
            return f"--data.columns names {', '.join(map(repr, self.names))}, but the columns are {found}"
        return (
            f"the columns are {found}; expected are 'messages', 'prompt' and 'completion', or 'text'; name yours with "
            "--data.columns '[PROMPT,ANSWER]' or '[TEXT]'"
        )

    @staticmethod
    def is_chat(value: Any) -> bool:
        """Check for a list of messages."""
        first = value[0] if isinstance(value, list) and value else None
        return isinstance(first, dict) and any(normalized(key) in _ROLE_KEYS for key in first)

    def record(self, row: Any) -> Record | None:
        """Convert a row; ``None`` if it is empty.

        Raises:
            ValueError: the cause, without the place.
        """
        if _empty(row) or (isinstance(row, dict) and all(map(_empty, row.values()))):
            return None
        if not isinstance(row, dict):
            return Chat(_messages(row)) if isinstance(row, list) else Text(_text(row, "the row"))
        if not self.fit(row):
            raise ValueError(self.lacking(row))
        cells = {normalized(name): value for name, value in row.items()}
        # A table with several kinds of rows has all columns in each row.
        chosen = self.fit(name for name, value in cells.items() if not _empty(value)) or self.fit(cells)
        if len(chosen) == 2:
            messages = self._pair(cells, *chosen)
        elif _empty(cells[chosen[0]]):
            return None
        elif chosen[0] in _CHATS or self.is_chat(cells[chosen[0]]):
            messages = _messages(_parsed(cells[chosen[0]], chosen[0]))
        else:
            return Text(_text(cells[chosen[0]], repr(chosen[0])))
        if not _empty(cells.get("system")) and all(message["role"] != "system" for message in messages):
            messages.insert(0, {"role": "system", "content": _text(cells["system"], "'system'")})
        return Chat(messages, None if _empty(cells.get("tools")) else _parsed(cells["tools"], "tools"))

    def _pair(self, cells: Mapping[str, Any], prompt: str, answer: str) -> list[Message]:
        contexts = [name for name in _CONTEXTS if name != prompt and self.names is None and not _empty(cells.get(name))]
        turns = []
        for role, name, more in (("user", prompt, contexts), ("assistant", answer, [])):
            if self.is_chat(cells[name]):
                turns += _messages(cells[name])
            else:
                parts = [_text(cells[column], repr(column)) for column in (name, *more)]
                turns.append({"role": role, "content": "\n\n".join(filter(None, parts))})
        return turns


def _empty(value: Any) -> bool:
    return value is None or value == [] or (isinstance(value, str) and not value.strip())


def _parsed(value: Any, column: str) -> Any:
    """Parse JSON in a cell of a table."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except json.JSONDecodeError as error:
        raise ValueError(f"{column!r} must be a list, or one written as JSON ({error.msg})") from error


def _text(value: Any, what: str) -> str:
    if isinstance(value, list) and all(isinstance(part, dict) and part.get("type") == "text" for part in value):
        value = "".join(str(part.get("text") or "") for part in value)
    if value is None:
        return ""
    if not isinstance(value, (str, int, float)):
        raise ValueError(f"{what} must be a text, not {str(value)[:60]!r}")
    text = json.dumps(value) if isinstance(value, bool) else str(value)
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{what} has half of a character, {text[error.start]!a}") from error
    return text.replace("\r\n", "\n").strip()


def _messages(value: Any) -> list[Message]:
    if not isinstance(value, list):
        raise ValueError(f"a chat must be a list of messages, not {str(value)[:60]!r}")
    return [_message(message, f"message {number}") for number, message in enumerate(value, 1)]


def _message(given: Any, what: str) -> Message:
    cells = {normalized(key): value for key, value in given.items()} if isinstance(given, dict) else {}
    role, content = (next((key for key in keys if key in cells), None) for keys in (_ROLE_KEYS, _CONTENT_KEYS))
    if role is None or (content is None and not cells.get("tool_calls")):
        raise ValueError(f"{what} must have a 'role' and a 'content', not {str(given)[:60]!r}")
    name = normalized(str(cells[role]))
    if name not in _ROLES:
        raise ValueError(f"{what} has the role {cells[role]!r}; known are system, user, assistant and tool")
    more = {key: value for key, value in cells.items() if key not in (role, content) and value is not None}
    return {**more, "role": _ROLES[name], "content": _text(cells.get(content or ""), f"the content of {what}")}
