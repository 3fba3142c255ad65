"""Build hooks of the documentation: fences without the tests' marker, the reference of API, commands and topologies."""

from __future__ import annotations

import contextlib
import importlib
import inspect
import io
import os
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from lightning_dopt.topology import Topology, by_name, names, summary
from lightning_dopt.topology.plot import draw

TABLE = "<!-- the table of all topologies -->"
PICTURES = "<!-- the pictures of all topologies -->"
COMMANDS = "<!-- the help of all commands -->"
FOLDER = "pictures"
SIZES = (8, 12, 32)
"""World sizes in the table of topologies."""
PICTURED = 8
WITH_METHODS = ("plan", "engine", "simulate", "forecast", "comm", "zeroth_order.runtime")
"""Modules with classes that users call methods of; of others the arguments are enough."""


def on_files(files: Any, config: Any, **_: object) -> Any:
    """Draw the topologies into the site; nothing is written below ``docs/``."""
    from mkdocs.structure.files import File

    with tempfile.TemporaryDirectory() as folder:
        for name, path in pictures(Path(folder)).items():
            files.append(File.generated(config, f"{FOLDER}/{name}.svg", content=path.read_bytes()))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Make ``python no-run`` an ordinary Python block (Python-Markdown knows fences with one word only); fill markers."""
    if TABLE in markdown or PICTURES in markdown:
        markdown = filled(markdown)
    if COMMANDS in markdown:
        markdown = markdown.replace(COMMANDS, commands())
    markdown = re.sub(r"^::: (\S+)$", lambda line: reference(line[1]), markdown, flags=re.MULTILINE)
    return markdown.replace("```python no-run\n", "```python\n")


def on_page_content(html: str, **_: object) -> str:
    """Shorten references in docstrings, and keep short code and numbers with their units on one line."""
    html = re.sub(r":\w+:<code>~?[\w.]*?(\w+)</code>", r"<code>\1</code>", html)  # :class:`~a.b.C` becomes C
    html = re.sub(r"<code>([^\s<]{1,32})</code>", r'<code class="word">\1</code>', html)
    # Code is skipped, since readers copy it.
    return re.sub(
        r"(?s)(<(pre|code)\b.*?</\2>)|(?<=\d) (?=%|(?:m?s|[kMG]B|[MG]?bit/s)\b)", lambda m: m[1] or "&nbsp;", html
    )


def commands() -> str:
    """The overview of ``dopt``, and a section with the help of each command that is not Lightning's."""
    import lightning_dopt_command as dopt

    sections = [f"## Commands\n\n```text\n{dopt.HELP}\n```"]
    for name in sorted(set(dopt.COMMANDS) - set(dopt.LIGHTNING)):
        printed = io.StringIO()
        with mock.patch.dict(os.environ, COLUMNS="110"), contextlib.redirect_stdout(printed):
            try:
                dopt.main([name, "--help"])
            except SystemExit as end:
                if end.code:
                    raise
        sections.append(f"## `dopt {name}`\n\n```text\n{printed.getvalue().strip()}\n```")
    return "\n\n".join(sections)


def reference(module: str) -> str:
    """One entry for each public class and function of a module, in alphabetical order."""
    import lightning_dopt

    known = vars(importlib.import_module(module))
    own = [name for name in lightning_dopt.__all__ if getattr(known.get(name), "__module__", "") == module]
    public = known.get("__all__", own)
    members = "" if module.endswith(tuple(f".{name}" for name in WITH_METHODS)) else "\n    options: {members: false}"
    return "\n\n".join(
        f"::: {module}.{name}{members}" for name in sorted(public, key=str.lower) if explains(known[name])
    )


def explains(value: object) -> bool:
    """Return whether it is a class or a function with a docstring."""
    return (inspect.isclass(value) or inspect.isroutine(value)) and bool(value.__doc__)


def filled(markdown: str) -> str:
    """The page with table and pictures in place of their markers."""
    drawn = [name for name in names() if exists(by_name(name), PICTURED)]
    shown = "\n\n".join(f"**{name}**\n\n![{name}](../{FOLDER}/{name}.svg)" for name in drawn)
    return markdown.replace(TABLE, table()).replace(PICTURES, shown)


def exists(topology: Topology, n: int) -> bool:
    """Return whether the topology supports ``n`` ranks."""
    try:
        topology.check(n)
    except ValueError:
        return False
    return True


def table(sizes: Sequence[int] = SIZES) -> str:
    """Return a Markdown table of degree, messages per rank and round, and spectral gap, by name and world size.

    The gap is the average per round over one period (over ``n`` rounds if the topology never repeats). "exact in 3"
    means the exact mean after three rounds, "-" a world size that the topology does not support.
    """
    lines = [f"| name | {' | '.join(f'n = {n}' for n in sizes)} |", "|---" * (1 + len(sizes)) + "|"]
    for name in names():
        topology = by_name(name)
        lines.append(f"| `{name}` | {' | '.join(_cell(topology, n) for n in sizes)} |")
    return "\n".join(lines)


def _cell(topology: Topology, n: int) -> str:
    if not exists(topology, n):
        return "-"
    facts = summary(topology, n)
    gap = f"exact in {facts.rounds}" if facts.exact else f"{facts.spectral_gap:.3f}"
    return f"{facts.max_degree} / {facts.messages:.3g} / {gap}"


def pictures(folder: Path, n: int = PICTURED) -> dict[str, Path]:
    """Draw all named topologies that support ``n`` ranks as SVG files in ``folder``. Return the files by name.

    Raises:
        ImportError: matplotlib is not installed; the message names the command that installs it.
    """
    return {name: draw(by_name(name), n, folder / f"{name}.svg") for name in names() if exists(by_name(name), n)}
