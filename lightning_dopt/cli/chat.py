"""``dopt chat``: talk to a trained model, or let a classifier label what is typed."""

from __future__ import annotations

import os
import re
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from jsonargparse.typing import NonNegativeFloat, PositiveInt

from lightning_dopt.cli import responders
from lightning_dopt.cli.parsers import OneLine
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import adapters, export_checkpoint
from lightning_dopt.pretrained import causal_lm

_HUB_NAME = re.compile(r"\w[\w.-]*/[\w.-]+(?<!\.ckpt)")


def chat(words: Sequence[str]) -> str:
    """Run ``dopt chat``. Answers are printed while they are generated, so nothing is left to return."""
    given = _parser().parse_args(list(words))
    if given.prompt is not None and not given.prompt.strip():
        raise RefusalError("--prompt is empty: give a text, or leave the option out for a conversation")
    try:
        with causal_lm.bars_on_terminals_only(), _exported(given.model, given.trust) as name:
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


@contextmanager
def _exported(source: str, trust: bool) -> Iterator[str]:
    """Within the block, a name that ``from_pretrained`` takes. A checkpoint or a run is exported for that time."""
    source = os.path.expanduser(source)
    on_hub = _HUB_NAME.fullmatch(source) and not Path(source).parent.exists()
    if on_hub or _has_model(source):
        yield source
        return
    unknown = (
        f"{source}: is no model of transformers, peft or timm; load the state dict of `dopt export` into its module"
    )
    if Path(source, "model.safetensors").exists():
        raise RefusalError(unknown)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        export_checkpoint(source, folder, trust=trust)
        if not _has_model(folder):
            raise RefusalError(unknown)
        yield folder


def _has_model(folder: str) -> bool:
    return any(Path(folder, name).is_file() for name in ("config.json", adapters.CONFIG))


def _converse(respond: Callable[[str], None]) -> None:
    """Answer each line of the standard input. In a terminal, neither Ctrl-C in an answer nor a bad line ends the chat."""
    if not sys.stdin.isatty():
        for line in filter(str.strip, sys.stdin):
            respond(line.rstrip("\r\n"))
        return
    with suppress(ImportError):  # it gives input() line editing; Windows lacks it
        import_module("readline")
    if isinstance(respond, responders.Conversation):
        print(f"{responders.NEW} starts a new conversation. ", end="")
    print("Ctrl-D quits.")
    while True:
        try:
            line = input("> ")
        except (EOFError, KeyboardInterrupt):
            print()
            return
        try:
            if line.strip():
                respond(line)
        except KeyboardInterrupt:
            print()
        except ValueError as error:
            print(error, file=sys.stderr)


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
