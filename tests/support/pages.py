"""Read the commands of a page of the manual, and compare the output that it quotes with real output."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from pathlib import Path

SHELL = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
QUOTED = re.compile(r"^<!-- output: (\w+) -->\n+```text\n(.*?)^```", re.MULTILINE | re.DOTALL)
NUMBER = re.compile(r"\d+(?:[.,]\d+)*(?: [kMG]?B\b)?")


def commands(page: Path) -> list[list[str]]:
    """Return the words of each command in the ``sh`` blocks."""
    lines = "".join(SHELL.findall(page.read_text())).replace("\\\n", " ").splitlines()
    return [words for line in lines if (words := shlex.split(line, comments=True))]


def misquoted(page: Path, outputs: Mapping[str, str]) -> list[str]:
    """Return the lines of the blocks marked ``<!-- output: NAME -->`` that ``outputs[NAME]`` lacks.

    Numbers and the widths of columns may differ, and ``...`` stands for any text within a line.
    """
    blocks = QUOTED.findall(page.read_text())
    assert blocks, f"{page} quotes no output"
    missing = []
    for name, block in blocks:
        printed = [_without_numbers(line) for line in outputs[name].splitlines()]
        for line in filter(str.strip, block.splitlines()):
            pattern = ".*".join(re.escape(_without_numbers(part)) for part in line.split("..."))
            if not any(re.search(pattern, real) for real in printed):
                missing.append(line)
    return missing


def _without_numbers(text: str) -> str:
    return " ".join(NUMBER.sub("0", text).split())
