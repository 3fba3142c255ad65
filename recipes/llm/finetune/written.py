"""Compare the text that a chat template has written with the messages that it was given."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterator
from typing import Any

from .messages import Message

_THOUGHT = re.compile(r"\s*(?:<think>)?(.*?)</think>\n*", re.DOTALL)


def without_thought(content: str) -> tuple[str, str]:
    """Split a content into its reasoning with the tags around it, which templates write in their own way, and the rest."""
    if "</think>" in content:
        thought = _THOUGHT.match(content)
        if thought:
            return content[: thought.end()], content[thought.end() :]
    return "", content


def reasoning_in(thought: str) -> str:
    """Return a reasoning without its tags."""
    return _THOUGHT.sub(r"\1", thought).strip()


def has_reasoning(answer: Message) -> bool:
    """Check for reasoning, in its field or in the content."""
    return bool(answer.get("reasoning_content", "").strip() or reasoning_in(without_thought(answer["content"])[0]))


def parts(answer: Message) -> Iterator[tuple[str, list[str]]]:
    """Yield what each part of an answer is, and its spellings, one of which must be trained on."""
    thought, visible = without_thought(answer["content"])
    for reasoning in (answer.get("reasoning_content", "").strip(), reasoning_in(thought)):
        if reasoning:
            yield f"the reasoning {reasoning[:40]!r}", [reasoning]
    if visible.strip():
        yield f"the text {visible[:40]!r}", [visible]
    for call in answer.get("tool_calls", ()):
        name = call["function"]["name"]
        yield f"the tool call {name!r}", [name]
        for value in _leaves(call["function"]["arguments"]):
            plain = str(value)
            escaped = [json.dumps(value, ensure_ascii=ascii_only).strip('"') for ascii_only in (False, True)]
            yield (
                f"the argument {plain[:40]!r} of the tool call {name!r}",
                [plain, *escaped, repr(value)[1:-1] or plain],
            )


def lost_from(answer: Message, trained: str) -> str | None:
    """Say which part of an answer the text that is trained on lacks."""
    for what, spellings in parts(answer):
        if not any(spelling in trained for spelling in spellings):
            return f"leaves out {what}"
    names = [call["function"]["name"] for call in answer.get("tool_calls", ())]
    for name in names:
        if trained.count(name) < names.count(name):
            return f"leaves out a tool call {name!r}"
    return None


def lacks(text: str, message: Message) -> bool:
    """Check that the text of a chat lacks a message that is only context. It may be trimmed, or quoted as JSON."""
    if any(call["function"]["name"] not in text for call in message.get("tool_calls", ())):
        return True
    content = message["content"]
    if message["role"] == "assistant":
        _, content = without_thought(content)
    if content.strip() in text:
        return False
    words = re.findall(r"\w+", content)
    return not words or not all(word in text or json.dumps(word)[1:-1] in text for word in words)


def spells(decoded: str, text: str) -> bool:
    """Check that decoded tokens have a text. Tokenizers may change spaces, case and accents by design."""
    return text in decoded or _letters(text) in _letters(decoded)


def _letters(text: str) -> str:
    plain = unicodedata.normalize("NFKD", text).casefold()
    return "".join(c for c in plain if not c.isspace() and unicodedata.category(c) not in ("Mn", "Cf", "Cc"))


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the keys and the plain values in the arguments of a call, except nulls, which templates may skip."""
    if isinstance(value, dict):
        for key, inner in value.items():
            if inner is not None:
                yield key
                yield from _leaves(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _leaves(inner)
    elif value is not None and value != "":
        yield value
