"""``dopt chat``: talk to a trained model, or let a classifier label what is typed."""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any

from jsonargparse.typing import NonNegativeFloat, PositiveInt

from lightning_dopt.cli import responders
from lightning_dopt.cli.models import exported
from lightning_dopt.cli.parsers import OneLine
from lightning_dopt.errors import RefusalError
from lightning_dopt.pretrained import causal_lm
from lightning_dopt_command.system import terminal

_QUIT = ("exit", "quit", "/exit", "/quit", "/bye")
_PASTE_GAP = 0.05
"""Lines that arrive within so many seconds were pasted together."""


def chat(words: Sequence[str]) -> str:
    """Run ``dopt chat``. Answers are printed while they are generated, so nothing is left to return."""
    given = _parser().parse_args(list(words))
    if given.prompt is not None and not given.prompt.strip():
        raise RefusalError("--prompt is empty; pass a text, or remove the option to start a conversation")
    try:
        with causal_lm.bars_on_terminals_only(), exported(given.model, given.trust) as name:
            respond = _load(name, given)
            if given.prompt is not None:
                respond(given.prompt)
            else:
                _converse(respond)
    except ModuleNotFoundError as error:
        raise ImportError(f"needs {error.name}: pip install transformers peft safetensors timm") from error
    return ""


def _load(name: str, given: Any) -> Callable[[str], None]:
    """Load the model, and show its warnings before the conversation instead of after it."""
    with warnings.catch_warnings(record=True) as caught:
        respond = responders.load(name, given)
    for message in dict.fromkeys(str(warning.message) for warning in caught):
        print(f"warning: {message}", file=sys.stderr)
    return respond


def _converse(respond: Callable[[str], None]) -> None:
    """Answer each line of the standard input. In a terminal, neither Ctrl-C in an answer nor a bad line ends the chat."""
    if not sys.stdin.isatty():
        for line in filter(str.strip, sys.stdin):
            respond(line.rstrip("\r\n"))
        return
    with suppress(ImportError):  # it gives input() line editing; Windows lacks it
        import_module("readline")
    usage = f"exit or {terminal.END_OF_INPUT} quits."
    is_conversation = isinstance(respond, responders.Conversation)
    if is_conversation:
        usage = f"{responders.NEW} starts a new conversation. {usage}"
    print(usage)
    while True:
        try:
            message = _read_message() if is_conversation else input("> ")
        except (EOFError, KeyboardInterrupt):
            print()
            return
        word = message.strip()
        if word.lower() in _QUIT:
            return
        if re.fullmatch(r"/[a-z?]+", word) and not (is_conversation and word == responders.NEW):
            print(usage)
            continue
        try:
            if word:
                respond(message)
        except KeyboardInterrupt:
            print()
        except ValueError as error:
            print(error, file=sys.stderr)


def _read_message() -> str:
    """Read a line, with all lines that were pasted together with it."""
    lines = [input("> ")]
    while terminal.has_input(_PASTE_GAP):
        lines.append(input())
    return "\n".join(lines)


def _parser() -> OneLine:
    parser = OneLine(
        prog="dopt chat",
        description="Talk to a language model, one message a line. A classifier prints the likeliest labels of each text, "
        "of two texts with a tab between them, or of the image at a path.",
    )
    parser.add_argument("model", help="an export, a checkpoint or run as for `dopt export`, or OWNER/NAME on the hub")
    parser.add_argument("--prompt", help="answer this, and exit")
    parser.add_argument("--system", help="the system message")
    parser.add_argument("--raw", action="store_true", help="continue the text, without the chat template")
    parser.add_argument("--max_new_tokens", type=PositiveInt, default=256, help="the longest answer")
    parser.add_argument("--temperature", type=NonNegativeFloat, default=0.0, help="0 takes the likeliest tokens")
    parser.add_argument("--device", help="such as cpu or cuda:1; by default a CUDA GPU, if there is one")
    parser.add_argument("--base", help="the base model of an adapter, if it has moved")
    parser.add_argument("--trust", action="store_true", help="also load a checkpoint with objects that may run code")
    return parser
