"""Build hooks of the documentation: fences without the tests' marker, and all that is generated from the package."""

from __future__ import annotations

import ast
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
from lightning_dopt_command import answer

TABLE = "<!-- the table of all topologies -->"
PICTURES = "<!-- the pictures of all topologies -->"
COMMANDS = "<!-- the help of all commands -->"
RECIPES = "<!-- the list of all recipes -->"
STRATEGIES = "<!-- the table of all strategies -->"
CLASSES = "<!-- the advised classes -->"
OPTIONS = re.compile(r"<!-- the options of (\S+) -->")
DOCSTRING = re.compile(r"<!-- docstring: (\S+)(?: from (.+?))?(?: until (.+?))? -->")
"""It names the file of a module, and perhaps the headings at which the part for the manual begins and ends."""
ADVISED = (
    "lightning_dopt.strategies.SlowLinkStrategy",
    "lightning_dopt.strategies.CompressedDDPStrategy",
    "lightning_dopt.strategies.GossipStrategy",
    "lightning_dopt.strategies.PooledStrategy",
    "lightning_dopt.strategies.ReplicaStrategy",
    "lightning_dopt.callbacks.LowRank",
)
"""The first page of the API has these, and the others leave them out."""
ROOT = Path(__file__).parents[1]
FOLDER = "pictures"
SIZES = (8, 12, 32)
"""World sizes in the table of topologies."""
PICTURED = 8
WITH_METHODS = ("plan", "engine", "simulate", "forecast", "comm", "zeroth_order.runtime")
"""Modules with classes that users call methods of; of others the arguments are enough."""
WITHOUT_METHODS = "\n    options: {members: false}"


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
    if RECIPES in markdown:
        markdown = markdown.replace(RECIPES, printed_by("recipes", "--all"))
    if STRATEGIES in markdown:
        markdown = markdown.replace(STRATEGIES, strategies())
    markdown = OPTIONS.sub(lambda marker: printed_by("fit", "-c", marker[1], "--help"), markdown)
    markdown = re.sub(r"^::: (\S+)$", lambda line: reference(line[1]), markdown, flags=re.MULTILINE)
    markdown = markdown.replace(CLASSES, "\n\n".join(f"::: {name}{WITHOUT_METHODS}" for name in ADVISED))
    markdown = with_docstrings(markdown)
    return markdown.replace("```python no-run\n", "```python\n")


def on_page_content(html: str, **_: object) -> str:
    """Shorten references in docstrings, and keep short code and numbers with their units on one line."""
    html = re.sub(r":\w+:<code>~?[\w.]*?(\w+)</code>", r"<code>\1</code>", html)  # :class:`~a.b.C` becomes C
    html = html.replace("<p>.. code-block:: python</p>", "")
    html = re.sub(r"<code>([^\s<]{1,32})</code>", r'<code class="word">\1</code>', html)
    # Code is skipped, since readers copy it.
    return re.sub(
        r"(?s)(<(pre|code)\b.*?</\2>)|(?<=\d) (?=%|(?:m?s|[kMG]B|[MG]?bit/s)\b)", lambda m: m[1] or "&nbsp;", html
    )


def with_docstrings(markdown: str) -> str:
    """Return a page with the docstrings of modules in place of their markers."""
    return DOCSTRING.sub(lambda marker: docstring(*marker.groups()), markdown)


def docstring(path: str, first: str | None = None, until: str | None = None) -> str:
    """Return the docstring of a module as Markdown, from the heading ``first`` on and without ``until`` and the rest."""
    text = ast.get_docstring(ast.parse((ROOT / path).read_text(encoding="utf-8"))) or ""
    text = re.sub(r"^(.+)\n-{3,}$", r"### \1", text, flags=re.MULTILINE)
    text = re.sub(r"(?<!`)``([^`]+)``(?!`)", r"`\1`", text).replace("::\n", ":\n")
    start = text.index(f"### {first}\n") if first else 0
    end = text.index(f"### {until}\n") if until else len(text)
    return text[start:end]


def printed_by(*words: str) -> str:
    """Return the answer of a command of ``dopt`` that needs no torch, as a block."""
    return f"```text\n{answer(list(words))}\n```"


def strategies() -> str:
    """Return a Markdown table of the names that this package has registered, without their forms for notebooks."""
    from lightning.pytorch.strategies import StrategyRegistry

    rows = ["| name | class | method |", "|---|---|---|"]
    for name, entry in StrategyRegistry.items():
        cls = entry["strategy"]
        if cls.__module__.startswith("lightning_dopt") and not name.endswith("_notebook"):
            rows.append(f"| `{name}` | `{cls.__name__}` | {entry['description']} |")
    return "\n".join(rows)


def commands() -> str:
    """The overview of ``dopt``, and a section with the help of each command that is not Lightning's."""
    import lightning_dopt_command as dopt

    sections = [f"## Commands\n\n```text\n{dopt.dispatch.HELP}\n```"]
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
    members = "" if module.endswith(tuple(f".{name}" for name in WITH_METHODS)) else WITHOUT_METHODS
    paths = [f"{module}.{name}" for name in sorted(public, key=str.lower) if explains(known[name])]
    return "\n\n".join(f"::: {path}{members}" for path in paths if path not in ADVISED)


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
