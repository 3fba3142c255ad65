"""The documentation is right: code runs, tables of refusals hold, links lead somewhere, nothing is left out."""

from __future__ import annotations

import importlib
import re
import warnings
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import yaml
from lightning.pytorch.strategies import StrategyRegistry

import lightning_dopt
import lightning_dopt_command
from docs import hooks
from lightning_dopt import Plan, Sync, callbacks, combine, compress, corrections, lowrank, outer, plans, topology
from lightning_dopt.strategies import local_learning
from lightning_dopt.strategies.asynchronous import runtime as asynchronous
from lightning_dopt.strategies.bilevel import runtime as bilevel
from lightning_dopt.strategies.pipeline import runtime as pipeline
from lightning_dopt.strategies.sharded import runtime as sharded
from lightning_dopt.strategies.zeroth_order import runtime as zeroth_order

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
README = ROOT / "README.md"
LAUNCHERS = ROOT / "recipes" / "clusters" / "README.md"
READMES = [
    LAUNCHERS,
    *(ROOT / name / "README.md" for name in ("recipes", "tests/contracts")),
]
SHOWN = [path for page in PAGES for path, *_ in hooks.DOCSTRING.findall(page.read_text())]
"""The modules with docstrings that are sections of the site."""
SITE = yaml.safe_load((ROOT / "mkdocs.yml").read_text())
FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COMMIT = re.compile(r"\b(?=\d*[a-f]\d*[a-f])(?=[a-f]*\d[a-f]*\d)[0-9a-f]{7}\b")
STARTS = re.compile(r"\.fit\(|init_process_group\(|ProcessGroupWorld\(")


def short(page: Path) -> str:
    return str(page.relative_to(ROOT).with_suffix("")).removeprefix("docs/")


each_page = pytest.mark.parametrize("page", PAGES, ids=short)


def prose(page: Path) -> str:
    """A page without its fenced blocks."""
    return FENCE.sub("", page.read_text())


@each_page
def test_blocks_run(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run_blocks(page.read_text(), page)


@pytest.mark.parametrize("module", SHOWN)
def test_blocks_of_docstrings_run(module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    run_blocks(hooks.docstring(module), ROOT / module)


def run_blocks(text: str, page: Path) -> None:
    names: dict[str, Any] = {"__name__": f"docs.{page.stem}"}
    for block in FENCE.finditer(text):
        if block[1].strip() == "python":
            assert not STARTS.search(block[2]), "blocks that start processes are marked `python no-run`"
            above = "\n" * (text[: block.start()].count("\n") + 1)  # errors name the line of the page
            exec(compile(above + block[2], str(page), "exec", dont_inherit=True), names)


@pytest.mark.parametrize("page", [*PAGES, LAUNCHERS], ids=short)
def test_blocks_that_do_not_run_are_python(page: Path) -> None:
    for block in FENCE.finditer(hooks.with_docstrings(page.read_text())):
        assert block[1].strip() in ("", "python", "python no-run", "sh", "text", "yaml")
        if block[1].strip() == "python no-run":
            compile(block[2], str(page), "exec")
        if block[1].strip() == "yaml":
            yaml.safe_load(block[2])


def tables(page: Path) -> dict[str, list[str]]:
    """The code in the first column of each table of a page, by the heading above it."""
    found: dict[str, list[str]] = {}
    heading = ""
    for line in page.read_text().splitlines():
        if line.startswith("#"):
            heading = line.lstrip("# ")
        elif row := re.match(r"\| `(.+?)` \|", line):
            found.setdefault(heading, []).append(row[1])
    return found


REFUSALS = tables(Path(__file__).with_name("refusals.md"))


def make(code: str) -> Plan:
    modules = (topology, compress, combine, corrections, lightning_dopt)
    names = {name: value for module in modules for name, value in vars(module).items()}
    made = eval(code, names)
    return made if isinstance(made, Plan) else Plan([made] if isinstance(made, Sync) else [])


@pytest.mark.parametrize("code", REFUSALS["When a sync or a plan is made"])
def test_refused_when_made(code: str) -> None:
    with pytest.raises(ValueError, match=r"^[^\n]+$"):
        make(code)


@pytest.mark.parametrize("code", REFUSALS["When the world size is known"])
def test_refused_for_six_ranks(code: str) -> None:
    plan = make(code)
    with pytest.raises(ValueError, match=r"^[^\n]+$"):
        plan.check(6)


@pytest.mark.parametrize("code", REFUSALS["Warnings"])
def test_warns(code: str) -> None:
    with pytest.warns(UserWarning, match="Sync"):
        make(code)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        make(code).check(6)


def anchors(page: Path) -> set[str]:
    """The names that headings get in links."""
    heads = re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", head.lower()).strip().replace(" ", "-") for head in heads}


@pytest.mark.parametrize("page", [*PAGES, *ROOT.glob("*.md"), *READMES], ids=short)
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if target.startswith("https://"):
            continue
        file, _, anchor = target.partition("#")
        other = page.parent / file if file else page
        assert other.is_file(), target
        assert not anchor or anchor in anchors(other), target


@pytest.mark.slow
def test_sources_name_pages_that_exist() -> None:
    folders = [ROOT / name for name in ("lightning_dopt", "lightning_dopt_command", "recipes", "benchmarks", "tests")]
    sources = [path for folder in folders for suffix in ("py", "yaml", "sh") for path in folder.rglob(f"*.{suffix}")]
    named = [
        (path, page)
        for path in [*sources, ROOT / "Makefile"]
        for page in re.findall(r"\bdocs/[\w/]+\.md", path.read_text())
    ]
    named += [
        (path, f"docs/measurements/{page}")
        for path in sources
        for page in re.findall(r'"measurements" / "(\w+\.md)"', path.read_text())
    ]
    assert named
    assert not [(path.name, page) for path, page in named if not (ROOT / page).exists()]


def test_the_manual_can_be_read_whole() -> None:
    """The docstrings of modules count as the pages that show them.

    The entries of single classes and functions, and the help of commands, are looked up and not read, so they do not count.
    To make room, delete a topic or a repetition. Never shorten sentences for it.
    """
    assert len(PAGES) + len(list(DOCS.glob("notebooks/*.ipynb"))) <= 65
    rendered = [hooks.with_docstrings(page.read_text(encoding="utf-8")) for page in PAGES]
    assert not [text for text in rendered if "<!-- docstring" in text]
    assert sum(len(text.split()) for text in rendered) <= 85_000
    assert len(list(DOCS.glob("measurements/*.md"))) <= 6


def test_a_page_can_show_a_part_of_a_docstring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hooks, "ROOT", tmp_path)
    (tmp_path / "a.py").write_text('"""Head.\n\nOne\n---\nFirst.\n\nTwo\n---\nSecond."""', encoding="utf-8")
    assert hooks.with_docstrings("<!-- docstring: a.py until One -->") == "Head.\n\n"
    assert hooks.with_docstrings("<!-- docstring: a.py from One until Two -->") == "### One\nFirst.\n\n"
    assert hooks.with_docstrings("<!-- docstring: a.py from Two -->") == "### Two\nSecond."


def test_the_changelog_can_be_read_before_an_upgrade() -> None:
    """To make room, drop the steps that no longer hold and the changes that users do not see."""
    assert len((ROOT / "CHANGELOG.md").read_text().split()) <= 2_500


def test_all_lists_have_the_advised_strategies() -> None:
    rows = (DOCS / "guides" / "choose.md").read_text().partition("| situation |")[2].partition("\n\n")[0]
    names = re.findall(r'`"(\w+)"`', rows)
    assert len(rows.splitlines()[2:]) <= 6
    assert names[0] == "slow_link"
    for text in (rows, README.read_text(), lightning_dopt.__doc__, (DOCS / "reference" / "api.md").read_text()):
        assert {"slow_link", "adaptive_ddp", "fast_gossip"} <= set(re.findall(r'"(\w+)"`', text))
    assert set(names) <= set(StrategyRegistry.available_strategies())


def test_every_extra_is_explained() -> None:
    section = (ROOT / "pyproject.toml").read_text().partition("[project.optional-dependencies]")[2].partition("\n[")[0]
    extras = re.findall(r"^(\w+) = ", section, re.MULTILINE)
    assert "finetune" in extras
    assert not [name for name in extras if f"`{name}`" not in (DOCS / "install.md").read_text()]


def test_users_meet_no_commit_as_a_version() -> None:
    assert not [short(page) for page in [*PAGES, *ROOT.glob("*.md")] if COMMIT.search(page.read_text())]


def test_each_release_has_a_date_and_begins_with_whom_its_corrections_affect() -> None:
    releases = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:]
    assert releases
    for release in releases:
        if release.startswith("Unreleased"):
            continue
        assert re.match(r".+ \(\d{4}-\d\d-\d\d", release)
        if "check your earlier results" in release:
            first = release.split("\n### ")[1]
            assert first.startswith("Fixed: check your earlier results")
            assert not re.findall(r"^- (?!\*\*).*", first, re.MULTILINE)


def test_every_page_is_in_the_menu() -> None:
    def pages(node: Any) -> list[str]:
        if isinstance(node, str):
            return [node]
        return [p for child in (node.values() if isinstance(node, dict) else node) for p in pages(child)]

    notebooks = [path.relative_to(DOCS).as_posix() for path in DOCS.glob("notebooks/*.ipynb")]
    assert sorted(pages(SITE["nav"])) == sorted([*notebooks, *(p.relative_to(DOCS).as_posix() for p in PAGES)])


def public() -> set[str]:
    top = {k for k, v in vars(lightning_dopt).items() if not k.startswith("_") and not isinstance(v, ModuleType)}
    parts = {k for k, v in vars(outer).items() if isinstance(v, type) and v.__module__ == outer.__name__}
    modules = (
        topology,
        compress,
        plans,
        combine,
        corrections,
        callbacks,
        asynchronous,
        sharded,
        local_learning,
        lowrank,
        bilevel,
        pipeline,
        zeroth_order,
    )
    return top | parts | {name for module in modules for name in module.__all__}


def on_reference_pages() -> set[str]:
    """The names that the reference has an entry for, each with its docstring."""
    pages = "\n".join(hooks.on_page_markdown(page.read_text()) for page in sorted(DOCS.glob("reference/api*.md")))
    return set(re.findall(r"^::: \S+\.(\w+)$", pages, re.MULTILINE))


def test_every_public_name_is_explained() -> None:
    """On a reference page, or in code on another page, since some names are ordinary words."""
    code = []
    for page in PAGES:
        text = hooks.with_docstrings(page.read_text())
        code += [block[2] for block in FENCE.finditer(text)] + re.findall(r"`([^`\n]+)`", FENCE.sub("", text))
    words = set(re.findall(r"\w+", " ".join(code)))
    missing = sorted(public() - words - on_reference_pages() - {"annotations"})
    assert not missing, f"no page under docs/ mentions {', '.join(missing)}"


def test_every_public_package_is_in_the_reference() -> None:
    shown = {
        name
        for page in DOCS.glob("reference/api*.md")
        for name in re.findall(r"^::: (\S+)", page.read_text(), re.MULTILINE)
    }
    packages = [f"lightning_dopt.{path.parent.name}" for path in ROOT.glob("lightning_dopt/[a-z]*/__init__.py")]
    short_names = "".join(file.read_text() for file in ROOT.glob("lightning_dopt/[a-z]*.py"))
    packages += re.findall(r"^from (\S+) import \*", short_names, re.MULTILINE)
    public = {name for name in packages if getattr(importlib.import_module(name), "__all__", None)}
    assert public - shown == {"lightning_dopt.cli", "lightning_dopt.files", "lightning_dopt.lightning"}


@pytest.mark.slow
def test_the_reference_has_the_help_of_every_command() -> None:
    page = hooks.on_page_markdown((DOCS / "reference" / "command_line.md").read_text())
    for name in set(lightning_dopt_command.COMMANDS) - set(lightning_dopt_command.LIGHTNING):
        assert f"usage: dopt {name}" in page.split(f"## `dopt {name}`")[1].split("\n## ")[0]


def test_the_site_lists_the_options_of_recipes_and_all_strategies() -> None:
    assert "--model.lora_alpha" in hooks.on_page_markdown((DOCS / "guides" / "finetune_llm.md").read_text())
    names = re.findall(r"^\| `(\w+)` \|", hooks.on_page_markdown(hooks.STRATEGIES), re.MULTILINE)
    assert {"slow_link", "pooled", "fedavg"} <= set(names)
    assert "ddp" not in names


def test_units_stay_with_their_numbers_but_code_is_copied_as_typed() -> None:
    html = hooks.on_page_content("<p>5 ms, 2 steps, <code>--ms</code></p><pre><code>wait 5 ms</code></pre>")
    assert html == '<p>5&nbsp;ms, 2 steps, <code class="word">--ms</code></p><pre><code>wait 5 ms</code></pre>'


def test_every_recipe_is_among_the_examples() -> None:
    examples = hooks.on_page_markdown((DOCS / "reference" / "recipes.md").read_text())
    recipes = ROOT / "recipes"
    names = [path.stem for path in recipes.rglob("*.yaml")]
    names += [path.parent.name for path in recipes.rglob("__main__.py")]
    missing = [name for name in names if not re.search(rf"\b{name}\b", examples)]
    assert not missing, f"docs/reference/recipes.md does not name {', '.join(missing)}"
