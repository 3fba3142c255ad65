"""Turn a row with any of the usual column names into a text or a chat."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import length_hint
from pathlib import Path
from typing import Any

from lightning_dopt.errors import RefusalError

from ..._common.errors import InputError
from ..._common.wording import listed, option
from . import preferences
from .messages import (
    Message,
    as_chat,
    as_list,
    as_messages,
    as_text,
    is_empty,
    normalized,
    refuse_python_messages,
    spellings,
)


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
        """The approximate number of its characters in a file."""
        return len(self.text) + 1


@dataclass(frozen=True)
class Chat:
    """Messages with ``role`` and ``content``, the tools that the assistant may call, and the options of the template."""

    messages: list[Message]
    tools: list[Any] | None = None
    options: dict[str, Any] | None = None

    @property
    def size(self) -> int:
        """The approximate number of its characters in a file."""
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
_OPTIONS = "chat_template_kwargs"
_ASKS_AGAIN = (
    "have a question after their prompt; if the answers are whole chats, pass only their column in --data.columns"
)
_PASSAGES = ("context", "contexts", "passage", "passages", "paragraph", "article", "document", "choices", "options")
"""A prompt may depend on anything but a name in these, however short it is."""
_WORDS = re.compile(r"[^\W\d_]\W*\s|[^\0-\u0dff]")
"""Is found in a text, also in a script without spaces, but not in an id, a date or an address."""
_NAME = re.compile(r"[^\s|,;\u0e00-\U0010ffff]+")
"""A category, an id or an address: no words, no list, and no script without spaces."""
_LONGEST_NAME = 60
_MOST_NAMES = 1000
_TWO_ANSWERS = "have different answers in"
_UNUSED_TEXT = "have an unused text in"
REFUSED = (preferences.MAYBE_BAD, _TWO_ANSWERS, _UNUSED_TEXT)
"""The beginnings of the doubts that stop a run."""


class ColumnsError(InputError):
    """A table or a row lacks the columns that are needed."""


class Columns:
    """Chooses the columns of a row that are trained on, and counts their use.

    Args:
        names: One column with texts or chats, or those of the prompt and then that of the answer; ``None`` recognizes
            the usual names.

    Raises:
        InputError: no name, or one twice.
    """

    labels: Sequence[str] = ()
    """The names that a column of labels may have."""
    _no_inputs: Sequence[str] = _ANSWERS
    reads_documents = True
    """Whether a text file may be one document, and not only a table."""

    def __init__(self, names: Sequence[str | int] | None) -> None:
        if names is not None and not 0 < len(set(names)) == len(names):
            raise InputError(f"--data.columns={list(names)}: must be [TEXT], [CHAT] or [PROMPT,...,ANSWER]")
        self.names = None if names is None else [normalized(str(name)) for name in names]
        self.partitions: dict[Path, dict[str, str]] = {}
        """The cells that all rows of a file have by its folders."""
        self.used: Counter[str] = Counter()
        """For each column, the rows that have taken its value."""
        self.doubts: Counter[str] = Counter()
        """The number of rows by what may not be meant in them. Each key continues "12 row(s)"."""
        self.present: set[str] = set()
        """The columns that have values in any row for training, so that advice suits all rows."""
        self._unused: dict[str, _Unused] = {}

    def reset(self) -> None:
        """Begin to count again."""
        self.used.clear()
        self.doubts.clear()
        self._unused.clear()

    def note_unused(self, cells: Mapping[str, Any], inputs: Sequence[str], used: list[str]) -> None:
        """Count the unused cells of a row that have a longer text than its inputs, and do not repeat them."""
        length = sum(map(len, inputs))
        # Rows may have thousands of numbers, so a column counts from its first long text on, and most rows need no loop.
        may_have_text = max(map(length_hint, cells.values())) > length or list in map(type, cells.values())
        long = [name for name, cell in cells.items() if _is_long(cell, length)] if may_have_text else []
        for name in dict.fromkeys([*long, *filter(cells.__contains__, (*_PASSAGES, *self._unused))]):
            key, text = normalized(name), _joined(cells[name])
            if (
                key in used
                or key in self._no_inputs
                or "rejected" in key
                or (self.labels and key.startswith("label_"))
                or is_empty(text)
            ):
                continue
            column = self._unused.get(name) or self._unused.setdefault(name, _Unused(used))
            column.rows += 1
            if not isinstance(text, str) or inputs[0] in text or text in inputs[0]:
                continue
            if key in _PASSAGES:
                column.texts += isinstance(cells[name], list) or not _NAME.fullmatch(text)
            elif len(text) > length and column.is_free(text):
                column.texts += not _is_annotated_copy(text, inputs)

    def all_doubts(self) -> dict[str, int]:
        """Return the :attr:`doubts`, with the unused columns that mostly may be inputs. A few remarks and a constant are none."""
        few = max(self.used.values(), default=0) / 20
        varying = {name: column for name, column in self._unused.items() if len(column.hashes) != 1}
        found = [name for name, column in varying.items() if column.texts > max(column.rows / 2, few)]
        if not found:
            return dict(self.doubts)
        count, used = self._unused[found[0]].texts, self._unused[found[0]].used
        advice = f"{self.advice_to_join(used, found)}to leave it out, pass {option('columns', used)}"
        return {f"{_UNUSED_TEXT} {listed(map(repr, found))}; {advice}": count, **self.doubts}

    def advice_to_join(self, used: list[str], more: list[str]) -> str:
        """Return the first part of the advice, which says how further columns become inputs."""
        return f"to add it to the prompt, pass {option('columns', [*used[:-1], *more, used[-1]])}; "

    def _with_contexts(self, chosen: Sequence[str], names: Iterable[str]) -> list[str]:
        """Return the value of ``--data.columns`` that gives the same prompts as the usual names do."""
        if len(chosen) != 2:
            return list(chosen)
        own = spellings(tuple(names))
        return [chosen[0], *(name for name in _following(chosen[0]) if name in own or name in self.present), chosen[1]]

    @property
    def positions(self) -> list[int]:
        """The names as positions in a table without a header; empty unless all are numbers."""
        if self.names is None or not all(name.isdecimal() for name in self.names):
            return []
        return [int(name) for name in self.names]

    def fit(self, names: Iterable[str]) -> list[str]:
        """Return those of these columns that are trained on, or none. A row may lack the further columns of a prompt."""
        present = spellings(tuple(names))
        if self.names is not None:
            has_ends = self.names[0] in present and self.names[-1] in present
            return [name for name in self.names if name in present] if has_ends else []
        chat = _first_in(_CHATS, present)
        if chat:
            return [chat]
        prompt = _first_in(_PROMPTS, present)
        answer = _first_in(_ANSWERS, present)
        if prompt and answer:
            return [prompt, answer]
        text = _first_in(_TEXTS, present)
        if text:
            return [text]
        return []

    def describe(self, file: Path) -> None:
        """Take note of what a file says of its columns, before its rows are read."""

    def wanted(self, names: Sequence[str]) -> list[str]:
        """Return all columns that a row with these may use."""
        return [*self.fit(names), *_CONTEXTS, *_QUESTIONS, *_SYSTEMS, *_HISTORIES, *_TOOLS, _OPTIONS]

    def lacking(self, names: Iterable[str]) -> str:
        """Say that a row with these columns has none to train on."""
        names = list(names)
        found = ", ".join(repr(name[:30]) for name in names[:8])
        if self.names is not None:
            return f"--data.columns names {', '.join(map(repr, self.names))}, but the columns are {found}"
        return f"the columns are {found}; {self.advice(names)}"

    def advice(self, names: Sequence[str]) -> str:
        """Say what to do if none of these columns has a usual name."""
        if preferences.has_pairs(names):
            prompt = _first_in((*_PROMPTS, *_CHATS, *_TEXTS), set(map(normalized, names)))
            chosen = [*filter(None, [prompt]), preferences.chosen_column(names)]
            return preferences.advice_for_pairs(self._with_contexts(chosen, names))
        usual = "'messages', 'prompt' and 'completion', or 'text'"
        return f"expected {usual}; name yours with --data.columns '[PROMPT,ANSWER]' or '[TEXT]'"

    def record(self, row: Any) -> Record | None:
        """Convert a row; ``None`` if it is empty, or if it rejects its own answer.

        Raises:
            ValueError: the cause, without the place.
        """
        if is_empty(row) or (isinstance(row, dict) and all(map(is_empty, row.values()))):
            return None
        if isinstance(row, list):
            return Chat(as_messages(row))
        if not isinstance(row, dict):
            return Text(as_text(row, "the row"))
        if not self.fit(row):
            raise ColumnsError(self.lacking(row))
        cells = _Cells(row)
        # A table with several kinds of rows has all columns in each row.
        chosen = self.fit(cells.left) or self.fit(row)
        record = self._record(cells, chosen)
        is_answered = isinstance(record, Chat) and any(each["role"] == "assistant" for each in record.messages[-1:])
        if self.names is None and preferences.has_pairs(cells.left):
            if not is_answered:
                raise ColumnsError(self.lacking(row))
            self.doubts[preferences.UNUSED_PAIRS] += 1
        is_rejected = is_answered and self._is_rejected(cells, chosen, row)
        if self.names is None and cells.left and cells.prompt:
            self.note_unused(cells.left, cells.prompt, self._with_contexts(chosen, row))
        self.used.update(cells.taken)
        return None if is_rejected else record

    def _is_rejected(self, cells: _Cells, chosen: list[str], names: Iterable[str]) -> bool:
        """Take the rating of a row's answer, if it has one."""
        column = preferences.rating_column(cells.left)
        if column is not None and preferences.is_bad(cells.take(column)):
            self.doubts[preferences.left_out(column)] += 1
            return True
        if self.names is None and (column := preferences.zero_column(cells.left)):
            self.doubts[preferences.maybe_bad(column, self._with_contexts(chosen, names))] += 1
        return False

    def _record(self, cells: _Cells, chosen: list[str]) -> Record:
        column = chosen[0]
        value = cells.take(column)
        if len(chosen) > 1:
            return _whole_chat(cells, self._pair(cells, value, chosen))
        if column not in _CHATS and not as_chat(value):
            return Text(as_text(value, repr(column)))
        if value is None:
            return Chat([])
        messages = as_messages(as_list(value, column))
        # A chat that ends without an answer is the prompt for the answer in another column.
        lacks_answer = bool(messages) and messages[-1]["role"] != "assistant"
        answer = cells.first(_ANSWERS)
        if lacks_answer and answer and self.names is None:
            messages = self._answered(messages, cells.take(answer), answer, listed=True)
        return _whole_chat(cells, messages)

    def _pair(self, cells: _Cells, value: Any, chosen: list[str]) -> list[Message]:
        prompt, *more, answer = chosen
        for other in _ANSWERS if self.names is None else ():
            if other in cells.left and cells.left[other] != cells.left.get(answer):
                advice = f"choose one, as with {option('columns', self._with_contexts([prompt, other], cells.left))}"
                self.doubts[f"{_TWO_ANSWERS} {answer!r} and {other!r}; {advice}"] += 1
        if not more and (earlier := as_chat(value)):
            return self._answered(earlier, cells.take(answer), answer, listed=True)
        parts = [as_text(_joined(value) if more else value, repr(prompt))]
        parts += [
            as_text(_joined(cells.take(name)), repr(name)) for name in (more if self.names else _following(prompt))
        ]
        cells.prompt = list(filter(None, parts))
        question = {"role": "user", "content": "\n\n".join(cells.prompt)}
        return self._answered([question], cells.take(answer), answer, listed=False)

    def _answered(self, prompt: list[Message], value: Any, column: str, listed: bool) -> list[Message]:
        """Join a prompt and the cell of its answer, which may be the whole chat again.

        A text counts as messages in JSON only if it has the prompt, or if the prompt is ``listed`` as messages, too.
        """
        is_message = isinstance(value, dict)
        is_text = isinstance(value, str) and not listed
        try:
            messages = as_chat([value] if is_message else value)
        except ValueError:
            if not is_text:
                raise
            messages = None
        if messages and (repeated := _repeated(prompt, messages)):
            has_system = any(message["role"] == "system" for message in messages)
            system = [message for message in prompt if message["role"] == "system" and not has_system]
            return system + _context(messages[:repeated]) + messages[repeated:]
        if messages and not is_text:
            if prompt[-1]["role"] == "user" and messages[0]["role"] in ("user", "system"):
                self.doubts[_ASKS_AGAIN] += 1
            return _context(prompt) + messages
        return [*_context(prompt), {"role": "assistant", "content": as_text(value, repr(column))}]


@dataclass
class _Unused:
    """A column that is not trained on."""

    used: list[str]
    """The columns that are."""
    rows: int = 0
    texts: int = 0
    """The rows in which it may be an input."""
    hashes: set[int] = field(default_factory=set)

    def is_free(self, text: str) -> bool:
        """Check for words that are not the name of a category, which is short and recurs."""
        if hash(text) in self.hashes:
            return len(text) > _LONGEST_NAME
        if not _WORDS.search(text):
            return False
        if len(self.hashes) < _MOST_NAMES:
            self.hashes.add(hash(text))
        return True


class _Cells:
    """The cells of a row that are not empty. Those that are never taken are unused."""

    def __init__(self, row: Mapping[str, Any]) -> None:
        self.left = {normalized(name): value for name, value in row.items() if not is_empty(value)}
        self.taken: list[str] = []
        self.prompt: list[str] = []
        """The texts that were joined into a prompt."""

    def first(self, names: Iterable[str]) -> str | None:
        return _first_in(names, self.left)

    def take(self, name: str) -> Any:
        if name in self.left:
            self.taken.append(name)
            refuse_python_messages(self.left[name], name)
        return self.left.pop(name, None)


def _is_long(cell: Any, length: int) -> bool:
    """Check for a list, or for words with more characters than ``length``."""
    return type(cell) is list or (type(cell) is str and len(cell) > length and bool(_WORDS.search(cell)))


def _is_annotated_copy(text: str, inputs: Sequence[str]) -> bool:
    """Check for the tokens or the parse tree of an input, which add only spaces, brackets and tags in capitals."""

    def letters(of: str) -> set[str]:
        words = re.findall(r"\w+", of)
        return {"".join(part).lower() for part in (words, (word for word in words if not word.isupper()))} - {""}

    return not letters(text).isdisjoint(set().union(*map(letters, inputs)))


def _following(prompt: str) -> list[str]:
    """Return the usual columns that follow a prompt."""
    return [name for name in (*_CONTEXTS, *(_QUESTIONS if prompt == "instruction" else ())) if name != prompt]


def _joined(value: Any) -> Any:
    """Return a list of texts, such as the choices of a question, as lines; any other cell as it is."""
    is_texts = isinstance(value, list) and all(isinstance(each, str) and not each.startswith("{") for each in value)
    return "\n".join(value) if is_texts else value


def _first_in(names: Iterable[str], present: Container[str]) -> str | None:
    return next(filter(present.__contains__, names), None)


def _whole_chat(cells: _Cells, messages: list[Message]) -> Chat:
    """Add the history, the system message, the tools and the template's options that a row has in other columns."""
    history = cells.first(_HISTORIES)
    if history:
        start = 0
        if messages and messages[0]["role"] == "system":
            start = 1
        messages[start:start] = _history(cells.take(history), history)
    system = cells.first(_SYSTEMS)
    if system and all(message["role"] != "system" for message in messages):
        messages.insert(0, {"role": "system", "content": as_text(cells.take(system), repr(system))})
    tools = cells.first(_TOOLS)
    listed = as_list(cells.take(tools), tools) if tools else []
    options = _options(cells.take(_OPTIONS))
    among_options = options.pop("tools", [])
    return Chat(messages, listed or as_list(among_options, "tools") or None, options or None)


def _options(cell: Any) -> dict[str, Any]:
    """Return the options of the template, without the nulls by which a table gives all rows the same keys."""
    if cell is None:
        return {}
    (options,) = as_list([cell], _OPTIONS)
    if not isinstance(options, dict):
        raise RefusalError(f"{_OPTIONS!r} must be an object, or one written as JSON, not {str(cell)[:60]!r}")
    return {key: value for key, value in options.items() if value is not None}


def _context(messages: list[Message]) -> list[Message]:
    """Exclude the answers within a prompt from the loss."""
    context = []
    for message in messages:
        if message["role"] == "assistant":
            message = {**message, "weight": 0}
        context.append(message)
    return context


def _repeated(prompt: list[Message], messages: list[Message]) -> int:
    """Return the number of the first messages that only repeat a prompt; 0 if these messages continue it."""

    def turns(chat: list[Message]) -> list[tuple[str, list[str]]]:
        return [(message["role"], message["content"].split()) for message in chat if message["role"] != "system"]

    asked = turns(prompt)
    if not asked or not turns(messages) or turns(messages)[0][0] != "user":
        return 0
    # A prompt that is one text may be any of the questions of the chat.
    return next((end for end in range(1, len(messages)) if turns(messages[:end])[-len(asked) :] == asked), 0)


def _history(value: Any, column: str) -> list[Message]:
    """Convert the earlier part of a chat, which is a list of messages, or of pairs of a prompt and its answer."""
    entries = as_list(value, column)
    if all(isinstance(entry, list) and len(entry) == 2 for entry in entries):
        messages = []
        for prompt, answer in entries:
            messages.append({"role": "user", "content": as_text(prompt, repr(column))})
            messages.append({"role": "assistant", "content": as_text(answer, repr(column))})
        return messages
    chat = as_chat(entries)
    if not chat:
        raise RefusalError(
            f"{column!r} must be a list of messages or of pairs [PROMPT, ANSWER], not {str(value)[:60]!r}"
        )
    return chat
