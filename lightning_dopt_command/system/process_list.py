"""Keep a command line out of the list of processes, which all users of a machine can read."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence

from lightning_dopt_command import system

_WORDS = "_DOPT_WORDS"


def own_words() -> list[str]:
    """Return the arguments that the user has given to this program, also after :func:`hide`."""
    hidden = os.environ.pop(_WORDS, None)
    return list(sys.argv[1:] if hidden is None else json.loads(hidden))


def hide(words: Sequence[str]) -> None:
    """Start this program again in the same process, with only the first of its arguments in sight.

    All of them travel in the environment, which only the owner can read. Windows shows no command line to other users.
    """
    start = len(sys.orig_argv) - len(words)
    if not system.IS_WINDOWS and sys.orig_argv[start:] == list(words):
        shown = [sys.executable, *sys.orig_argv[1:start], words[0]]
        os.execve(sys.executable, shown, {**os.environ, _WORDS: json.dumps(words)})
