"""Build hooks of the documentation: fences without the tests' marker, the reference of API, commands and topologies."""

from __future__ import annotations

import contextlib
import importlib
import inspect
import io
import os
import re
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

TABLE = "<!-- the table of all topologies -->"
PICTURES = "<!-- the pictures of all topologies -->"
COMMANDS = "<!-- the help of all commands -->"
STRATEGIES = "<!-- the table of strategies -->"
FOLDER = "pictures"
WITH_METHODS = ("plan", "engine", "simulate", "forecast", "comm", "zeroth_order")
"""Modules with classes that users call methods of; of others the arguments are enough."""


def on_files(files: Any, config: Any, **_: object) -> Any:
    """Draw the topologies into the site; nothing is written below ``docs/``."""
    from mkdocs.structure.files import File

    from lightning_dopt.topology import gallery

    with tempfile.TemporaryDirectory() as folder:
        for name, path in gallery.pictures(Path(folder)).items():
            files.append(File.generated(config, f"{FOLDER}/{name}.svg", content=path.read_bytes()))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Make ``python no-run`` an ordinary Python block (Python-Markdown knows fences with one word only); fill markers."""
    if TABLE in markdown or PICTURES in markdown:
        markdown = filled(markdown)
    if STRATEGIES in markdown:
        markdown = markdown.replace(STRATEGIES, strategies())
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


def strategies() -> str:
    """The README's table of strategies, with links from a folder of the manual."""
    lines = (Path(__file__).parent.parent / "README.md").read_text(encoding="utf-8").splitlines()
    start = next(k for k, line in enumerate(lines) if line.startswith("| situation |"))
    return "\n".join(lines[start : lines.index("", start)]).replace("](docs/", "](../")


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
    members = "" if module.rpartition(".")[2] in WITH_METHODS else "\n    options: {members: false}"
    return "\n\n".join(
        f"::: {module}.{name}{members}" for name in sorted(public, key=str.lower) if explains(known[name])
    )


def explains(value: object) -> bool:
    """Return whether it is a class or a function with a docstring."""
    return (inspect.isclass(value) or inspect.isroutine(value)) and bool(value.__doc__)


def filled(markdown: str) -> str:
    """The page with table and pictures in place of their markers."""
    from lightning_dopt.topology import by_name, gallery, names

    drawn = [name for name in names() if gallery.exists(by_name(name), gallery.PICTURED)]
    shown = "\n\n".join(f"**{name}**\n\n![{name}](../{FOLDER}/{name}.svg)" for name in drawn)
    return markdown.replace(TABLE, gallery.table()).replace(PICTURES, shown)
