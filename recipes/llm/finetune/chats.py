"""Tokenize a chat by the model's template, and find the tokens of its answers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from .records import Chat, Message

PLAIN_TEMPLATE = (
    "{% for message in messages %}"
    "{{ message['role'] | capitalize }}: {{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{{ '\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{% endif %}"
)
"""The template of models that have none."""
_MARKERS = re.compile(r"\{%-?\s*generation\s*-?%\}")
_STAND_IN = "\ue000"  # a private character, which no template writes or trims

Span = tuple[int, int]


def plain_template(tokenizer: Any) -> str:
    """Return :data:`PLAIN_TEMPLATE`, with the start token if the tokenizer begins texts with it."""
    starts = tokenizer.bos_token_id is not None and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id
    return "{{ bos_token }}" * starts + PLAIN_TEMPLATE


class ChatTokens:
    """Tokenizes chats. An answer is what the model has to write: the assistant's message and the token that ends it.

    Args:
        tokenizer: One of ``transformers``.
    """

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.template = tokenizer.get_chat_template() if tokenizer.chat_template else plain_template(tokenizer)
        special = {*tokenizer.all_special_tokens, *tokenizer.get_added_vocab()}
        longest_first = sorted((token for token in special if token.strip()), key=len, reverse=True)
        self._end_of_turn = re.compile(rf"\s*(?:{'|'.join(map(re.escape, longest_first))})")

    def __call__(self, chat: Chat) -> tuple[list[int], list[bool]]:
        """Return the tokens, and for each whether it belongs to an answer."""
        if _MARKERS.search(self.template) and self.tokenizer.is_fast:
            marked = self._apply(
                chat, chat.messages, tokenize=True, return_dict=True, return_assistant_tokens_mask=True
            )
            return list(marked["input_ids"]), [bool(flag) for flag in marked["assistant_masks"]]
        text = self._apply(chat, chat.messages)
        spans = [self._answer(chat, k, text) for k, message in enumerate(chat.messages) if is_answer(message)]
        if not self.tokenizer.is_fast:  # only fast tokenizers know where their tokens are
            ids = self._encode(text)
            counted = [[_common(self._encode(text[:end]), ids) for end in span] for span in spans]
            return ids, [any(first <= k < last for first, last in counted) for k in range(len(ids))]
        encoded = self.tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
        # Some tokenizers give a token of spaces no width.
        places = [(min(start, end - 1), end) for start, end in encoded["offset_mapping"]]
        return encoded["input_ids"], [
            any(start < last and end > first for first, last in spans) for start, end in places
        ]

    def _encode(self, text: str) -> list[int]:
        return list(self.tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"])

    def _apply(self, chat: Chat, messages: list[Message], tokenize: bool = False, **options: Any) -> Any:
        return self.tokenizer.apply_chat_template(
            messages, tools=chat.tools, chat_template=self.template, tokenize=tokenize, **options
        )

    def _answer(self, chat: Chat, index: int, text: str) -> Span:
        """Find the characters of one answer in the text of the whole chat."""
        messages = chat.messages
        if index:
            before = self._apply(chat, messages[:index], add_generation_prompt=True)
            after = self._apply(chat, messages[: index + 1])
            prompts = before != self._apply(chat, messages[:index])  # else the role's header would count as answer
            if prompts and after.startswith(before) and text.startswith(after):
                return len(before), self._end(text, len(after.rstrip()), len(after))
        # The template writes a turn differently once others follow: see what changes with another content.
        other = [*messages[:index], {"role": "assistant", "content": _STAND_IN}, *messages[index + 1 :]]
        head, found, tail = self._apply(chat, other).partition(_STAND_IN)
        if not found:
            raise ValueError(f"it leaves out message {index + 1}")
        start = _common(head, text)
        end = len(text) - _common(tail[::-1], text[start:][::-1])
        return start, self._end(text, end, len(text))

    def _end(self, text: str, end: int, limit: int) -> int:
        """Extend an answer over the token that ends its turn."""
        closing = self._end_of_turn.match(text, end, limit)
        return closing.end() if closing else end


def is_answer(message: Message) -> bool:
    """Check for a message of the assistant that is not empty, and not excluded by ``"weight": 0``."""
    said = bool(message["content"] or message.get("tool_calls"))
    return message["role"] == "assistant" and said and message.get("weight") != 0


def _common(one: Sequence[Any], other: Sequence[Any]) -> int:
    """Return the length of the common beginning."""
    return next((k for k, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))
