"""Makes the user's modules in the working directory importable, without letting other files there replace a package."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from lightning_dopt_command.system.files import is_private

_CLASS_PATH = re.compile(r"(?<![\w.])(\w+)(?:\.\w+)*\.[A-Z]\w*")


def add_working_directory(words: Sequence[str]) -> None:
    """Put the working directory on ``sys.path``, behind the installed packages.

    It comes first only if the command names a class in it, and no other user can write there. The user's project then runs
    as under ``python train.py``, also if it has a ``datasets.py`` of its own.
    """
    folder = Path.cwd()
    if is_private(folder) and any(_has_module(folder, name) for name in _named_modules(words)):
        if sys.path[:1] != [str(folder)]:
            sys.path.insert(0, str(folder))
    elif str(folder) not in sys.path:
        sys.path.append(str(folder))


def _has_module(folder: Path, name: str) -> bool:
    return os.path.isfile(folder / f"{name}.py") or os.path.isfile(folder / name / "__init__.py")


def _named_modules(words: Sequence[str]) -> set[str]:
    """Return the first parts of the class paths in a command line and its configurations."""
    texts = list(words)
    for word in words:
        path = word.removeprefix("--config=").removeprefix("-c=")
        if path.endswith((".yaml", ".yml")) and os.path.isfile(path):  # a pipe can be read only once
            with suppress(OSError):  # the parser reports it
                texts.append(Path(path).read_text(errors="replace", encoding="utf-8"))
    return {name for text in texts for name in _CLASS_PATH.findall(text)}
