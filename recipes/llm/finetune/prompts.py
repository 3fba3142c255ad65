"""Move an answer behind the generation prompt, where a template begins a finished answer in another way."""

from __future__ import annotations

import os
import re

from .template import Template

_HEADER = re.compile(r"\s*(<[^>]*>|\S+)")
"""The first tag or word of a generation prompt."""
_OPEN_TAG = re.compile(r"<[^<>]*\Z")
_EMPTY_THOUGHT = re.compile(r"\A\s*(<think>)?\s*</think>\s*")


def continuation(template: Template, prompt: str, history: str, text: str, start: int, reasons: bool) -> str | None:
    """Return what the model must write after a prompt, or ``None`` if the prompt leaves no room for the answer's reasoning.

    Args:
        template: Has written the texts.
        prompt: The earlier messages with the generation prompt.
        history: The same without that.
        text: The chat up to the end of the answer. It may have the earlier messages in another form, too.
        start: Where the answer was found in it.
        reasons: Whether the answer has reasoning.
    """
    opening = prompt[len(_shared(prompt, history)) :]
    header = _HEADER.match(opening)
    turn = text.rfind(header[0], 0, start + len(header[0])) if header else -1
    # Some templates write no header after the result of a tool, so the last one may be that of an earlier answer.
    if turn < 0 or any(end in text[turn:start] for end in template.ends):
        turn = start
    shared = _shared(opening, text[turn:])
    answer = text[turn + len(shared) :]
    opens, closes = template.thought_tags
    if prompt.rstrip().endswith(opens):
        if closes in answer:
            return answer.removeprefix(opens)
        # Models that break the line after <think> also do so around </think>.
        return (f"\n{closes}\n\n" if prompt.endswith("<think>\n") else closes) + answer
    if reasons and opening[len(shared) :].strip():
        return None
    return _EMPTY_THOUGHT.sub("", answer) if prompt.rstrip().endswith("</think>") else answer


def _shared(one: str, other: str) -> str:
    """Return the common beginning of two texts, without a part of a tag."""
    return _OPEN_TAG.sub("", os.path.commonprefix([one, other]))  # noqa: RUF071 (these are no paths)
