"""Turn a row with any of the usual column names into a text or a chat."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from lightning_dopt.errors import RefusalError

from ...sites import InputError
from .messages import Message, as_chat, as_list, as_messages, as_text, is_empty, normalized


@dataclass(frozen=True)
class Text:
    """A document, or a piece of a long one."""

    text: str
    starts: bool = True
    ends: bool = True
    before: str = ""
    """The characters before a piece that begins within a line; they decide its first tokens."""

    @property
    def size(self) -> int:
        """About its characters in a file."""
        return len(self.text) + 1


@dataclass(frozen=True)
class Chat:
    """Messages with ``role`` and ``content``, and the tools that the assistant may call."""

    messages: list[Message]
    tools: list[Any] | None = None

    @property
    def size(self) -> int:
        """About its characters in a file."""
        return 1 + sum(len(message["content"]) + 30 for message in self.messages)


Record = Text | Chat

_CHATS = ("messages", "conversations", "conversation", "chat", "dialog", "dialogue")
_PROMPTS = ("prompt", "instruction", "question", "query", "user", "input")
_ANSWERS = ("completion", "output", "response", "answer", "assistant", "target")
_CONTEXTS = ("input", "context")
_QUESTIONS = ("question", "query")
"""They follow an ``instruction``. A ``prompt`` next to them usually contains them."""
_TEXTS = ("text", "content", "document", "body")
_SYSTEMS = ("system", "system_prompt", "system_message")
_HISTORIES = ("history", "chat_history")
_TOOLS = ("tools", "functions")


class Columns:
    """Chooses the columns of a row that are trained on, and counts the use of all.

    Args:
        names: One column with texts or chats, or two with prompts and answers; ``None`` recognizes the usual names.

    Raises:
        InputError: another number of names.
    """

    reads_documents = True
    """Whether a text file may be one document, and not only a table."""

    def __init__(self, names: Sequence[str] | None) -> None:
        if names is not None and len(names) not in (1, 2):
            raise InputError(f"--data.columns={list(names)}: must be [TEXT], [CHAT] or [PROMPT,ANSWER]")
        self.names = None if names is None else [normalized(name) for name in names]
        self.used: Counter[str] = Counter()
        """For each column, the rows that have taken its value."""
        self.unused: Counter[str] = Counter()
        """For each column, the rows that have a value in it and have not taken it."""

    @property
    def positions(self) -> list[int]:
        """The names as positions in a table without a header; empty unless all are numbers."""
        if self.names is None or not all(name.isdecimal() for name in self.names):
            return []
        return [int(name) for name in self.names]

    def fit(self, names: Iterable[str]) -> list[str]:
        """Return the one or two of these columns that are trained on, or none."""
        present = {normalized(name) for name in names}
        if self.names is not None:
            return self.names if present.issuperset(self.names) else []
        chats, prompts, answers, texts = (
            [name for name in known if name in present][:1] for known in (_CHATS, _PROMPTS, _ANSWERS, _TEXTS)
        )
        return chats or (prompts + answers if prompts and answers else texts)

    def is_row(self, names: Iterable[str]) -> bool:
        """Check that an object of JSON with these keys is a row, and no wrapper around rows."""
        return bool(Columns(None).fit(names))

    def describe(self, metadata: Mapping[bytes, bytes]) -> None:
        """Take note of what the schema of a parquet or Arrow file says of its columns."""

    def wanted(self, names: Sequence[str]) -> list[str]:
        """Return all columns that a row with these may use."""
        return [*self.fit(names), *_CONTEXTS, *_QUESTIONS, *_SYSTEMS, *_HISTORIES, *_TOOLS]

    def lacking(self, names: Iterable[str]) -> str:
        """Say that a row with these columns has none to train on."""
        found = ", ".join(repr(name[:30]) for name in list(names)[:8])
        if self.names is not None:
            return f"--data.columns names {', '.join(map(repr, self.names))}, but the columns are {found}"
        return (
            f"the columns are {found}; expected are 'messages', 'prompt' and 'completion', or 'text'; name yours with "
            "--data.columns '[PROMPT,ANSWER]' or '[TEXT]'"
        )

    def record(self, row: Any) -> Record | None:
        """Convert a row; ``None`` if it is empty.

        Raises:
            ValueError: the cause, without the place.
        """
        if is_empty(row) or (isinstance(row, dict) and all(map(is_empty, row.values()))):
            return None
        if not isinstance(row, dict):
            return Chat(as_messages(row)) if isinstance(row, list) else Text(as_text(row, "the row"))
        if not self.fit(row):
            raise RefusalError(self.lacking(row))
        cells = _Cells(row)
        # A table with several kinds of rows has all columns in each row.
        record = self._record(cells, self.fit(cells.left) or self.fit(row))
        self.used.update(cells.taken)
        self.unused.update(cells.left.keys() | cells.shadowed)
        return record

    def _record(self, cells: _Cells, chosen: list[str]) -> Record:
        first = cells.take(chosen[0])
        if len(chosen) == 2:
            messages = self._pair(cells, first, *chosen)
        elif first is None:
            return Chat([]) if chosen[0] in _CHATS else Text("")
        elif chosen[0] in _CHATS or as_chat(first):
            messages = as_messages(as_list(first, chosen[0]))
            answer = cells.first(_ANSWERS) if self.names is None else None
            if answer and messages and messages[-1]["role"] != "assistant":  # the chat is its prompt
                messages = _context(messages) + _answers(cells.take(answer), answer, listed=True)
        else:
            return Text(as_text(first, repr(chosen[0])))
        if history := cells.first(_HISTORIES):
            start = int(bool(messages) and messages[0]["role"] == "system")
            messages[start:start] = _history(cells.take(history), history)
        system = cells.first(_SYSTEMS)
        if system and all(message["role"] != "system" for message in messages):
            messages.insert(0, {"role": "system", "content": as_text(cells.take(system), repr(system))})
        tools = cells.first(_TOOLS)
        return Chat(messages, (as_list(cells.take(tools), tools) or None) if tools else None)

    def _pair(self, cells: _Cells, value: Any, prompt: str, answer: str) -> list[Message]:
        if earlier := as_chat(value):
            return _context(earlier) + _answers(cells.take(answer), answer, listed=True)
        more = () if self.names is not None else _CONTEXTS + _QUESTIONS * (prompt == "instruction")
        parts = [as_text(value, repr(prompt)), *(as_text(cells.take(name), repr(name)) for name in more)]
        question = {"role": "user", "content": "\n\n".join(filter(None, parts))}
        return [question, *_answers(cells.take(answer), answer, listed=False)]


class _Cells:
    """The cells of a row that are not empty. Those that are never taken are unused."""

    def __init__(self, row: Mapping[str, Any]) -> None:
        filled = {name: value for name, value in row.items() if not is_empty(value)}
        spelled = {normalized(name): name for name in filled}
        self.left = {name: filled[spelling] for name, spelling in spelled.items()}
        self.shadowed = set(filled) - set(spelled.values())
        """Columns that differ from a later one only in case."""
        self.taken: list[str] = []

    def first(self, names: Iterable[str]) -> str | None:
        return next((name for name in names if name in self.left), None)

    def take(self, name: str) -> Any:
        if name in self.left:
            self.taken.append(name)
        return self.left.pop(name, None)


def _context(messages: list[Message]) -> list[Message]:
    """Exclude the answers within a prompt from the loss."""
    return [{**message, "weight": 0} if message["role"] == "assistant" else message for message in messages]


def _answers(value: Any, column: str, listed: bool) -> list[Message]:
    """Convert the cell of an answer. It may hold messages as JSON only if the prompt is ``listed`` as messages, too."""
    messages = as_chat(value) if listed or not isinstance(value, str) else None
    return messages or [{"role": "assistant", "content": as_text(value, repr(column))}]


def _history(value: Any, column: str) -> list[Message]:
    """Convert earlier turns, which are messages or pairs of a prompt and its answer."""
    turns = as_list(value, column)
    if not all(isinstance(turn, list) and len(turn) == 2 for turn in turns):
        if messages := as_chat(turns):
            return messages
        raise RefusalError(
            f"{column!r} must be a list of messages or of pairs [PROMPT, ANSWER], not {str(value)[:60]!r}"
        )
    return [
        {"role": role, "content": as_text(text, repr(column))}
        for turn in turns
        for role, text in zip(("user", "assistant"), turn, strict=True)
    ]
