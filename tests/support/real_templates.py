"""The chat templates of published models, as TRL ships them, with a tokenizer of bytes and their special tokens."""

import re
from importlib.util import find_spec
from pathlib import Path

from tests.support.tiny_lm import tokenizer

_TRL = find_spec("trl")
FOLDER = Path(_TRL.origin).with_name("chat_templates") if _TRL else None
NAMES = sorted(file.stem for file in FOLDER.glob("*.jinja")) if _TRL else []
_SPECIAL = re.compile(r"<[|｜][^<>\s]+?[|｜]>|<\|\w+>|<\w+\|>|\[/?[A-Z_]{4,}\]|<\w+_of_\w+>|</?think>")  # noqa: RUF001
TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "count",
            "description": "Counts.",
            "parameters": {"type": "object", "properties": {"box": {"type": "integer", "description": "Which."}}},
        },
    }
]


def tokenizer_of(name):
    source = (FOLDER / f"{name}.jinja").read_text(encoding="utf-8")
    made = tokenizer(source)
    made.add_special_tokens({"bos_token": "<s>"})
    made.add_tokens(sorted(set(_SPECIAL.findall(source))), special_tokens=True)
    return made


def turns(count, thinks=False):
    messages = []
    for k in range(count):
        answer = {"role": "assistant", "content": f"Answer {k}."}
        if thinks:
            answer["reasoning_content"] = f"Reason {k}."
        messages += [{"role": "user", "content": f"Question {k}?"}, answer]
    return messages


def calls(count, thinks=False):
    messages = [{"role": "user", "content": "Question?"}]
    for k in range(count):
        call = {"id": f"call{k:05}", "type": "function", "function": {"name": "count", "arguments": {"box": 700 + k}}}
        messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
        if thinks:
            messages[-1]["reasoning_content"] = f"Reason {k}."
        messages.append({"role": "tool", "name": "count", "tool_call_id": call["id"], "content": f"Result {k}."})
    return [*messages, {"role": "assistant", "content": "Answer."}]
