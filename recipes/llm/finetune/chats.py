"""Tokenize a chat by the model's template, such that every answer is trained on whole, once, after its prompt and with its end."""

from __future__ import annotations

import os
import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any

from lightning_dopt.errors import RefusalError

from . import prompts, written
from .encoding import Encoded, Encoder
from .messages import Message
from .records import Chat
from .template import GUARD, STAND_IN, Span, Template, plain_template

Tokens = tuple[list[int], list[bool]]
"""Tokens, and for each whether it is trained on."""
_MARGIN = 256
"""Tokens before a cut in a text that may differ from those of the whole text."""


class LostError(RefusalError):
    """The template loses a part of a chat. The message continues "the template ..."."""


class UnspellableError(RefusalError):
    """No tokens spell an answer. The message continues "chats with ..."."""


@dataclass
class Draft:
    """The text of a chat up to its last answer, and the answers in it that are trained on, by their index."""

    text: str
    answers: dict[int, Span]
    messages: list[Message]
    prompts: list[int]
    """The places at which the generation prompt of an answer ends."""


class ChatTokens:
    """Tokenizes chats. An answer is what the model has to write: the assistant's message and the token that ends it.

    Templates are made for prompting, and many lose something of an answer. This is mended where the meaning is clear:

    * Spaces that the template trims stay.
    * A last answer without an end gets one, and reasoning that the template cuts from it is put back.
    * A last answer is moved behind the generation prompt, which the model gets in use.
    * An earlier answer that has lost something, such as its reasoning or its prompt, ends an example of its own.

    Args:
        tokenizer: One of ``transformers``.
        needed: The tokens of an example that will be used. Of a much longer one only the beginning is tokenized.
    """

    def __init__(self, tokenizer: Any, needed: int | None = None) -> None:
        self.needed = needed
        self.tokenizer = tokenizer
        self._encoder = Encoder(tokenizer)
        self._bos, self._bos_id = tokenizer.bos_token or "", tokenizer.bos_token_id
        sources = tokenizer.chat_template or plain_template(tokenizer)
        if not isinstance(sources, dict):
            sources = {"default": sources}
        if "default" not in sources:
            raise RefusalError(
                f"the model has the templates {', '.join(sources)}: choose one with --model.chat_template"
            )
        self.template = Template(tokenizer, sources["default"])
        self.tool_template = self.template
        if "tool_use" in sources:
            self.tool_template = Template(tokenizer, sources["tool_use"])
        self.ends = list(dict.fromkeys([*self.template.ends, *self.tool_template.ends, tokenizer.eos_token]))
        """The tokens at which the trained model must stop."""
        longest_first = sorted(self.ends, key=len, reverse=True)
        any_end = "|".join(map(re.escape, longest_first))
        self._end = re.compile(rf"\s*(?:{any_end})")

    def template_for(self, chat: Chat) -> Template:
        """Return the template that writes a chat, with its options."""
        template = self.tool_template if chat.tools else self.template
        options = chat.options or {}
        reasons = any(is_answer(message) and written.has_reasoning(message) for message in chat.messages)
        if reasons and template.thinking.keys().isdisjoint(options):
            options = template.thinking | options
        return template.given(options) if options else template

    def drafts(self, chat: Chat) -> list[Draft]:
        """Return the text of each example of a chat; most chats have one.

        Raises:
            LostError: the template loses something that cannot be put back.
            UnspellableError: an answer has an end within it.
        """
        template = self.template_for(chat)
        if template.repeats:
            raise LostError("writes each answer twice")
        messages = [self._bare(message) for message in chat.messages]
        guarded = [_guarded(message) if is_answer(message) else message for message in messages]
        indices = [k for k, message in enumerate(messages) if is_answer(message)]
        remaining = {k: template.try_write(guarded[:k], chat.tools, prompt=True) for k in indices}
        drafts = []
        # Each example ends with the last answer that is left, and also trains the earlier ones that the template keeps whole.
        while remaining:
            end = max(remaining) + 1
            draft = self._draft(template, replace(chat, messages=messages[:end]), guarded[:end], remaining)
            drafts.append(draft)
            remaining = {k: prompt for k, prompt in remaining.items() if k not in draft.answers}
        return drafts[::-1]

    def _bare(self, message: Message) -> Message:
        """Remove the start and end tokens that a content was formatted with: the template adds them."""
        content: str = message["content"].removeprefix(self._bos)
        if message["role"] != "assistant":
            return {**message, "content": content}
        while self._is_ended(content):
            end = next(end for end in self.ends if content.rstrip().endswith(end))
            content = content.rstrip().removesuffix(end)
        if is_answer(message) and any(end in content for end in self.ends):
            raise UnspellableError("the token that ends an answer within an answer")
        return {**message, "content": content}

    # ------------------------------------------------------------------ text

    def _draft(self, template: Template, chat: Chat, messages: list[Message], asked: dict[int, str]) -> Draft:
        """Write a chat that ends with an answer, and find those of the remaining answers that have lost nothing.

        ``messages`` are its guarded ones, and ``asked`` has the prompt of each remaining answer.
        """
        last = len(messages) - 1
        answer = chat.messages[-1]
        text = template.write(messages, chat.tools)
        spans = self._spans(template, messages, chat.tools, text, asked)
        start, end = spans.pop(last)
        whole = text

        if written.lost_from(answer, text[start:end]):
            text, (start, end) = self._verbatim(template, messages, chat.tools, answer, asked[last])
            lost = written.lost_from(answer, text[start:end])
            if lost:
                raise LostError(f"{lost} of message {last + 1}")
        if not text.startswith(asked[last]):
            history = template.try_write(messages[:last], chat.tools)
            reasons = written.has_reasoning(answer)
            following = prompts.continuation(template, asked[last], history, text[:end], start, reasons)
            if following is None or written.lost_from(answer, following):
                raise LostError(f"ends its prompt such that message {last + 1} cannot follow, as if thinking were off")
            text = asked[last] + following
            start, end = len(asked[last]), len(text)
        _check_context(text, chat, list(asked))

        if not self._is_ended(text[start:end]):
            closing = template.call_closing if "tool_calls" in answer else template.ends[0]
            text = text[:end] + closing
            end = len(text)
        answers = {}
        for k, span in spans.items():
            # The span of an earlier answer stays valid only if the text up to its end is the same.
            is_in_place = span.end <= start and text.startswith(whole[: span.end]) and text.startswith(asked[k])
            if is_in_place and self._is_whole(chat.messages[k], text[span.start : span.end]):
                answers[k] = span
        answers[last] = Span(start, end)
        ends = []
        for k, span in answers.items():
            if asked[k] and template.has_prompt(messages[:k], chat.tools):
                answers[k] = Span(len(asked[k]), span.end)
                ends.append(len(asked[k]))
        return Draft(text, answers, chat.messages, ends)

    def _is_whole(self, answer: Message, found: str) -> bool:
        """Check that a passage has an answer, its end, and no later message."""
        end = self._end.search(found)
        ends_there = end is not None and not self._end.sub("", found[end.start() :]).strip()
        return ends_there and not written.lost_from(answer, found)

    def _is_ended(self, answer: str) -> bool:
        return answer.rstrip().endswith(tuple(self.ends))

    def _verbatim(
        self, template: Template, messages: list[Message], tools: list[Any] | None, answer: Message, prompt: str
    ) -> tuple[str, Span]:
        """Write the last answer past the template, which only sees a stand-in. Return the text, and the answer in it."""
        content = answer["content"]
        if "reasoning_content" in answer and "</think>" in template.source:
            content = f"<think>\n{answer['reasoning_content'].strip()}\n</think>\n\n{content}"
        other = {key: value for key, value in answer.items() if key != "reasoning_content"} | {"content": STAND_IN}
        messages = [*messages[:-1], other]
        text = template.write(messages, tools)
        last = len(messages) - 1
        start, end = self._spans(template, messages, tools, text, {last: prompt})[last]
        head, found, tail = text[:end].partition(STAND_IN)
        if not found:
            return text, Span(start, end)
        if "</think>" in content:
            # The stand-in has no reasoning, so the template may have written an empty one before it.
            empty = re.search(r"(<think>)?\s*</think>\s*\Z|<think>\s*\Z", head)
            if empty:
                head = head[: empty.start()]
        text = head + content + tail
        return text, Span(min(start, len(head)), len(text))

    def _spans(
        self, template: Template, messages: list[Message], tools: list[Any] | None, text: str, asked: dict[int, str]
    ) -> dict[int, Span]:
        """Find the answers to some prompts in the text of their chat, each with its end if one follows."""
        # Looking for an earlier answer that lacks its prompt would write the chat again for nothing.
        wanted = (k for k, prompt in asked.items() if k + 1 == len(messages) or text.startswith(prompt))
        spans = {k: self._span(template, messages, tools, text, k, asked[k]) for k in wanted}
        # Markers do not tell the answers apart: they only widen what is found, and only if all answers count.
        if len(asked) == sum(message["role"] == "assistant" for message in messages):
            marks = template.marks(messages, tools, text)
            spans = {k: _widened(span, marks) for k, span in spans.items()}
        for k, (start, end) in spans.items():
            if self._is_ended(text[start:end]):
                continue
            if text.startswith(template.closing, end):
                spans[k] = Span(start, end + len(template.closing))
            elif closing := self._end.match(text, end):
                spans[k] = Span(start, closing.end())
        return spans

    def _span(
        self, template: Template, messages: list[Message], tools: list[Any] | None, text: str, index: int, before: str
    ) -> Span:
        """Find the characters of one answer, whose prompt is ``before``."""
        stand_in = {"role": "assistant", "content": STAND_IN}
        after = text if index + 1 == len(messages) else template.try_write(messages[: index + 1], tools)
        only_appends = before and after.startswith(before) and text.startswith(after)
        if only_appends and self._is_ended(after[len(before) :]):
            head = before
            if not template.has_prompt(messages[:index], tools):
                # The header of the role, if there is one, would count as a part of the answer.
                head = template.try_write([*messages[:index], stand_in], tools).partition(STAND_IN)[0]
            if head.startswith(before):
                return Span(_common_length(head, text), len(after.rstrip()))
        # The template writes a message differently once others follow: see what changes with another content.
        other = [*messages[:index], stand_in, *messages[index + 1 :]]
        head, found, tail = template.try_write(other, tools).partition(STAND_IN)
        if not found:
            return Span(0, 0)
        start = _common_length(head, text)
        common_suffix = _common_length(tail[::-1], text[start:][::-1])
        return Span(start, len(text) - common_suffix)

    # ------------------------------------------------------------------ tokens

    def tokens(self, drafts: Sequence[Draft]) -> list[Tokens | None]:
        """Tokenize drafts. One gives ``None`` if the tokens of its answers do not spell the messages."""
        texts = [self._beginning(draft.text) for draft in drafts]
        encoded = self._encoder.each([(text,) for text in texts], special=False, offsets=self.tokenizer.is_fast)
        return list(map(self._checked, drafts, texts, encoded))

    def _checked(self, draft: Draft, text: str, encoded: Encoded) -> Tokens | None:
        # The backend would build its lists again at each access.
        encoded = Encoded(encoded.ids, (), encoded.offsets)
        for place in draft.prompts:
            encoded = self._divided(encoded, text, place)
        ids = encoded.ids
        trained = [False] * len(ids)
        for span in draft.answers.values():
            for k in self._within(span, text, encoded):
                trained[k] = True
        decoded = self.tokenizer.decode(list(compress(ids, trained)), clean_up_tokenization_spaces=False)
        for k, (start, end) in draft.answers.items():
            parts = [spellings for _, spellings in written.parts(draft.messages[k])]
            if end > len(text):
                parts = [[text[start:]]]
            for spellings in parts:
                if not any(written.spells(decoded, spelling) for spelling in spellings):
                    return None
        if len(text) < len(draft.text):
            # The last token stands for the rest, which ends with an answer. The caller then reports the chat as cut.
            trained[-1] = True
        if ids[:2] == [self._bos_id] * 2:
            return ids[1:], trained[1:]
        return ids, trained

    def _divided(self, encoded: Encoded, text: str, place: int) -> Encoded:
        """Divide a token that spans the end of a prompt, such as two line breaks: in use, the prompt is tokenized alone."""
        offsets = encoded.offsets
        k = bisect_left(offsets, (place, 0)) - 1
        if k < 0 or offsets[k][1] <= place:
            return encoded
        spans = [(offsets[k][0], place), (place, offsets[k][1])]
        parts = [(token, span) for span in spans for token in self._encode(text[slice(*span)])]
        ids = [token for token, _ in parts]
        spelled = self.tokenizer.convert_ids_to_tokens
        if "".join(spelled(ids)) != spelled(encoded.ids[k]):  # some tokenizers begin each text with a space
            return encoded
        places = [*offsets[:k], *(span for _, span in parts), *offsets[k + 1 :]]
        return Encoded([*encoded.ids[:k], *ids, *encoded.ids[k + 1 :]], (), places)

    def _within(self, span: Span, text: str, encoded: Encoded) -> Iterable[int]:
        """Return the places of the tokens that overlap a span."""
        if not self.tokenizer.is_fast:  # only fast tokenizers know where their tokens are
            return range(*(_common_length(self._encode(text[:end]), encoded.ids) for end in span))
        first, last = span
        # Some tokenizers give a token of spaces no width.
        return [k for k, (start, end) in enumerate(encoded.offsets) if end > first and (start < last or end <= last)]

    def _beginning(self, text: str) -> str:
        """Return enough of a text for the needed tokens. A tokenizer takes hundreds of bytes for each character."""
        if self.needed is None:
            return text
        tokens = self.needed + _MARGIN
        size = 16 * tokens
        while size < len(text) and len(self._encode(text[:size])) < tokens:
            size *= 2
        return text[:size]

    def _encode(self, text: str) -> list[int]:
        return self._encoder.each([(text,)], special=False)[0].ids


def is_answer(message: Message) -> bool:
    """Check for a message of the assistant that is not empty, and not excluded by ``"weight": 0``."""
    said = bool(message["content"].strip() or message.get("tool_calls"))
    return message["role"] == "assistant" and said and message.get("weight") != 0


def _guarded(answer: Message) -> Message:
    """Keep the template from trimming an answer."""
    thought, visible = written.without_thought(answer["content"])
    if not visible.strip() or visible == visible.strip():
        return answer
    return {**answer, "content": f"{thought}{GUARD}{visible}{GUARD}"}


def _common_length(one: Sequence[Any], other: Sequence[Any]) -> int:
    """Return the length of the common beginning."""
    return len(os.path.commonprefix([one, other]))  # noqa: RUF071 (these are no paths)


def _widened(span: Span, marks: list[Span]) -> Span:
    """Extend a span over the marks that overlap it."""
    overlapping = [mark for mark in marks if mark.start < span.end and span.start < mark.end]
    parts = [span, *overlapping]
    return Span(min(part.start for part in parts), max(part.end for part in parts))


def _check_context(text: str, chat: Chat, answers: list[int]) -> None:
    """Refuse the text of a chat if it lacks one of the messages that are only context for the answers."""
    for k, message in enumerate(chat.messages[:-1]):
        if k in answers or not written.lacks(text, message):
            continue
        if "tool_calls" in message:
            raise LostError(f"leaves out message {k + 1}, with a tool call")
        raise LostError(f"leaves out message {k + 1}, of the role {message['role']!r}")
