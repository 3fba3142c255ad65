"""A chat template, and what trial chats show of it: which tokens end an answer, and in which form it takes tool calls.

| the template | result |
|---|---|
| is missing | ``User: ...`` and ``Assistant: ...`` lines; the export has this template |
| trims an answer, or cuts reasoning from the last one | the answer is put back |
| writes no end after the last answer | the token that opens the next turn is added, or else the end of a text |
| ends its generation prompt otherwise than it begins an answer | the answer follows that prompt, and closes a reasoning that the prompt has opened |
| cuts reasoning or the end from an earlier answer, or writes it after another prompt | that answer gets an example of its own; a private run, which protects examples, refuses the chat |
| leaves out a tool call, an argument, a field of reasoning or a message | refused, with file, line and what is lost |
| does not use ``tools`` or another key of a message | a warning |

The template gets a row's ``chat_template_kwargs``. Unless they say otherwise, thinking is on for a chat whose answers have
reasoning. If a model will answer without thinking, give ``{"enable_thinking": false}``: the examples then have that prompt.

Start and end tokens are not doubled. A chat is left out with a warning if an answer has an end token in its middle, or
characters that the tokenizer lacks. A token without an embedding is refused. Templates that write the date get 1 January 2025,
so that a run can be resumed on another day.

The export stops at the tokens that end an answer. An adapter cannot change where its pretrained model stops, so with LoRA the
recipe appends that model's stop token to a last answer that ends with a different one.
"""  # noqa: E501  rows of tables cannot be broken

from __future__ import annotations

import copy
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date
from itertools import accumulate, product
from typing import Any, NamedTuple

from .messages import REASONING_KEYS, Message
from .written import reasoning_in, without_thought

PLAIN_TEMPLATE = (
    "{% for message in messages %}"
    "{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{{ '\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
"""The template of models that have none."""

# Unicode reserves these characters for the inner use of programs: no text has them, and no template trims them.
STAND_IN = "\ufdd0"
"""Takes the place of an answer, to see what the template writes around it."""
GUARD = "\ufdd1"
"""Keeps a template from trimming the spaces behind it; :meth:`Template.write` removes it."""
_OPEN, _CLOSE = "\ufdd2", "\ufdd3"

_MARKER = re.compile(r"\{%([-+]?)\s*(end)?generation\s*([-+]?)%\}")
_USER = {"role": "user", "content": "Hello."}
_FIXED_DATE = (
    "{% macro strftime_now(format) %}{{ format"
    + "".join(f" | replace('%{code}', '{date(2025, 1, 1).strftime('%' + code)}')" for code in "aAbBdHmMSyY")
    + " }}{% endmacro %}{{ '' }}"
)
"""For templates that write the date. The true one would give a run other examples when it is resumed on the next day."""
_ID = "call00001"  # Mistral's templates insist on nine characters


class Span(NamedTuple):
    """A range of characters in a text."""

    start: int
    end: int


def plain_template(tokenizer: Any) -> str:
    """Return :data:`PLAIN_TEMPLATE`, with the start token if the tokenizer begins texts with it."""
    starts = tokenizer.bos_token_id is not None and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id
    if starts:
        return "{{ bos_token }}" + PLAIN_TEMPLATE
    return PLAIN_TEMPLATE


@dataclass(frozen=True)
class _CallStyle:
    """How a template wants a message with tool calls."""

    flat: bool = False
    """Name and arguments are in the call itself, not in its ``function``."""
    no_content: bool = False
    """An empty content is ``None``."""
    as_json: bool = False
    """Arguments are a text."""

    def of(self, message: Message) -> Message:
        calls = []
        for call in message["tool_calls"]:
            function = dict(call["function"])
            if self.as_json:
                function["arguments"] = json.dumps(function["arguments"], ensure_ascii=False)
            calls.append(call | (function if self.flat else {"function": function}))
        empty = None if self.no_content else ""
        return {**message, "tool_calls": calls, "content": message["content"] or empty}


class Template:
    """Writes chats as text.

    Args:
        tokenizer: One of ``transformers``.
        source: The template in Jinja.

    Attributes:
        closing: What follows a last answer, up to and with the token that ends it; else only that token.
        call_closing: The token that ends an answer with tool calls.
        ends: All tokens that end an answer.
        repeats: Whether it writes an answer more than once.
        thinking: The options that let the model reason.
        thought_tags: What opens a reasoning, and what closes it.
    """

    def __init__(self, tokenizer: Any, source: str) -> None:
        self.tokenizer = tokenizer
        if "strftime_now" in source:
            source = _FIXED_DATE + source
        self.source = source
        self._marked = _MARKER.sub(_visible_marker, self.source)
        special = {*tokenizer.all_special_tokens, *tokenizer.get_added_vocab()} - {tokenizer.unk_token}
        special = {token for token in special if token.strip()} | {tokenizer.eos_token}
        self._special = re.compile("|".join(map(re.escape, sorted(special, key=len, reverse=True))))
        self._style = _CallStyle()
        self._takes_reasoning = False
        self._options: Mapping[str, Any] = {}
        self._has_prompt: dict[tuple[str, bool, str], bool] = {}
        self.ends: list[str] = []
        closes = self._try_answer()
        self._try_calls(closes)
        self._try_reasoning()
        self._try_thinking()

    def given(self, options: Mapping[str, Any]) -> Template:
        """Return this template with the values of its variables."""
        template = copy.copy(self)
        template._options = options
        return template

    def has_prompt(self, messages: list[Message], tools: list[Any] | None) -> bool:
        """Check that a generation prompt adds something to these messages."""
        situation = messages[-1]["role"], bool(tools), repr(self._options)
        if situation not in self._has_prompt:
            self._has_prompt[situation] = self.try_write(messages, tools, True) != self.try_write(messages, tools)
        return self._has_prompt[situation]

    def try_write(self, messages: list[Message], tools: list[Any] | None, prompt: bool = False) -> str:
        """Write a chat that was cut or changed; nothing if the template refuses it, such as a tool's result without a call."""
        from jinja2 import TemplateError

        try:
            return self.write(messages, tools, prompt=prompt) if messages else ""
        except TemplateError:
            return ""

    def write(self, messages: list[Message], tools: list[Any] | None = None, *, prompt: bool = False) -> str:
        """Return the text of a chat; with ``prompt``, up to where the model begins its answer."""
        return self._apply(self.source, messages, tools, prompt).replace(GUARD, "")

    def marks(self, messages: list[Message], tools: list[Any] | None, text: str) -> list[Span]:
        """Return the parts of the ``text`` of a chat that the template marks with ``{% generation %}``."""
        if self._marked == self.source:
            return []
        parts = re.split(f"[{_OPEN}{_CLOSE}]", self._apply(self._marked, messages, tools, False).replace(GUARD, ""))
        if "".join(parts) != text:  # the template has worked on the marked text
            return []
        borders = list(accumulate(map(len, parts)))  # every second part lies between markers
        return list(map(Span, borders[::2], borders[1::2]))

    def _apply(self, source: str, messages: list[Message], tools: list[Any] | None, prompt: bool) -> str:
        shaped = [self._shaped(message) for message in messages]
        text: str = self.tokenizer.apply_chat_template(
            shaped, tools=tools, chat_template=source, tokenize=False, add_generation_prompt=prompt, **self._options
        )
        return text

    def _shaped(self, message: Message) -> Message:
        """Return a message with its reasoning and its tool calls in the form that this template takes."""
        if self._takes_reasoning and message["role"] == "assistant" and "reasoning_content" not in message:
            thought, visible = without_thought(message["content"])
            if thought.lstrip().startswith("<think>"):  # else the template may write an empty reasoning before it
                message = {**message, "reasoning_content": reasoning_in(thought), "content": visible}
        if "reasoning_content" in message:  # templates differ in its name
            message = message | dict.fromkeys(REASONING_KEYS, message["reasoning_content"])
        if "tool_calls" in message:
            return self._style.of(message)
        return message

    # ------------------------------------------------------------------ trial chats

    def _trial(self, *messages: Message, prompt: bool = False) -> str:
        """Write a trial chat. One that fails shows nothing: the user's own chats are refused with their place."""
        try:
            return self.write([_USER, *messages], prompt=prompt)
        except Exception:  # a template is a program, and may raise anything
            return ""

    def _try_answer(self) -> bool:
        """Find the token that ends an answer; return whether the template writes it after a last one."""
        answer = {"role": "assistant", "content": STAND_IN}
        tail = self._trial(answer).partition(STAND_IN)[2]
        self.repeats = STAND_IN in tail
        first = self._special.search(tail)
        if first is None:
            self.closing = self._opening(self._trial(answer, _USER).partition(STAND_IN)[2])
            self.ends.append(self.closing)
            return False
        self.closing = tail[: first.end()]
        self.ends += [first[0], *self._last(tail)]
        return True

    def _try_calls(self, closes: bool) -> None:
        """Find a form of tool calls that the template writes, and the token that ends them."""
        self.call_closing = self.ends[0]
        arguments = {"trial_key": "trial_value"}
        call = {"id": _ID, "type": "function", "function": {"name": "trial_tool", "arguments": arguments}}
        answer = {"role": "assistant", "content": "", "tool_calls": [call]}
        for options in product((False, True), repeat=3):
            self._style = _CallStyle(*options)
            text = self._trial(answer)
            garbled = str(arguments) in text or '\\"trial_key' in text
            if "trial_tool" in text and "trial_value" in text and not garbled:
                break
        else:
            self._style = _CallStyle()
            return
        if closes:  # after two calls, since some templates close each
            self.ends += self._last(self._trial({**answer, "tool_calls": [call, call]}) or text)
            return
        result = {"role": "tool", "name": "trial_tool", "tool_call_id": _ID, "content": "Done."}
        self.call_closing = self._opening(self._trial(answer, result).removeprefix(text.rstrip()))
        self.ends.append(self.call_closing)

    def _try_reasoning(self) -> None:
        """See whether reasoning has a field. A token that also ends the reasoning must not stop the model."""
        text = self._trial({"role": "assistant", "reasoning_content": "trial_thought", "content": STAND_IN})
        self._takes_reasoning = "trial_thought" in text
        between = text.partition("trial_thought")[2].partition(STAND_IN)[0]
        self.ends = [end for end in dict.fromkeys(self.ends) if end not in between] or self.ends[:1]

    def _try_thinking(self) -> None:
        """Find the options that switch reasoning on, and the tags around it."""
        self.thinking = {"enable_thinking": True}
        if self.given(self.thinking)._trial(prompt=True).rstrip().endswith("</think>"):
            # Only then, since other templates use this name for other things.
            self.thinking["thinking"] = True
        answer = {"role": "assistant", "reasoning_content": "trial_thought", "content": STAND_IN}
        around = re.search(
            rf"(<[^<]*)trial_thought(.+?){STAND_IN}", self.given(self.thinking)._trial(answer), re.DOTALL
        )
        self.thought_tags = (around[1].rstrip(), around[2].strip()) if around else ("<think>", "</think>")

    def _opening(self, following: str) -> str:
        """Return the token that opens the next message, which then ends this one; or else the end of a text."""
        found = self._special.match(following.lstrip())
        if found and found[0] != self.tokenizer.bos_token:
            return found[0]
        return str(self.tokenizer.eos_token)

    def _last(self, text: str) -> list[str]:
        """Return the special token at the end of a text, unless it belongs to a prompt that the template always adds."""
        tokens = self._special.findall(text)
        if not tokens:
            return []
        last = tokens[-1]
        if not text.rstrip().endswith(last) or self._trial(prompt=True).rstrip().endswith(last):
            return []
        return [last]


def _visible_marker(tag: re.Match[str]) -> str:
    """Let a marker write a character. Tags stay on both sides of it, since they control the spaces around them."""
    before, closes, after = tag.groups()
    if closes:
        return f"{{%{before} endif %}}{_CLOSE}{{% endgeneration {after}%}}"
    return f"{{%{before} generation %}}{_OPEN}{{% if true {after}%}}"
