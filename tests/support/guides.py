"""Find what the reader of a guide would type: in ``sh`` blocks, in other blocks, and in the text."""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.repository import ROOT

_LINKS = re.findall(r"\((docs/(?:guides/\w+|install|tutorial)\.md)", (ROOT / "README.md").read_text())
_NEXT = ("clusters", "compare_methods", "hosted_scripts", "lightning_cli", "upgrading")
LINKED = sorted({ROOT / link for link in _LINKS} | {ROOT / "docs" / "guides" / f"{name}.md" for name in _NEXT})
"""The guides that the README links, and those that most readers open next."""

_FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_QUOTED_OUTPUT = re.compile(r"^<!-- output: \w+ -->\n+```text\n.*?^```$", re.MULTILINE | re.DOTALL)
_PROGRAMS = "dopt python python3 py torchrun accelerate pip uv conda git make cd mkdir export ssh sudo ip srun sbatch"
_COMMAND = re.compile(
    rf"""(\$\ )?([A-Z_]+=\S+\ )*(
        ({"|".join(_PROGRAMS.split())}|\.)\ \S  # a usual program, with an argument
        | [\w./-]+(\ [a-z][\w./]*)?\ --?[a-zA-Z]  # any other, with an option
        | \S+\\activate
    )""",
    re.VERBOSE,
)
_NAME_OF_A_COMMAND = re.compile(r"dopt (\w+)")


def _lines(block: str) -> list[str]:
    """Join continued lines, and drop comments."""
    lines = re.sub(r" *\\\n *", " ", block).splitlines()
    return [typed for line in lines if (typed := re.sub(r"(^| )#.*", "", line).strip())]


def _spans(page: Path) -> list[str]:
    return list(dict.fromkeys(re.findall(r"`([^`\n]+)`", _FENCE.sub("", page.read_text()))))


def in_shell_blocks(page: Path) -> list[str]:
    """Return the lines of the ``sh`` blocks."""
    return [line for kind, block in _FENCE.findall(page.read_text()) if kind == "sh" for line in _lines(block)]


def outside_shell_blocks(page: Path) -> list[str]:
    """Return what looks like a whole command in the ``text`` blocks, in sentences and in tables."""
    blocks = _FENCE.findall(_QUOTED_OUTPUT.sub("", page.read_text()))
    lines = [line for kind, block in blocks if kind in ("", "text") for line in _lines(block)]
    spans = [span for span in _spans(page) if not span.startswith("-") and not _NAME_OF_A_COMMAND.fullmatch(span)]
    return [line.removeprefix("$ ") for line in [*lines, *spans] if _COMMAND.match(line)]


def named_commands(page: Path) -> list[str]:
    """Return the commands of ``dopt`` that the text names without arguments."""
    return [found[1] for span in _spans(page) if (found := _NAME_OF_A_COMMAND.fullmatch(span))]


def options(page: Path) -> list[str]:
    """Return the options that the text gives without their command, with any values."""
    return [span for span in _spans(page) if re.match(r"--?[a-z]", span)]
