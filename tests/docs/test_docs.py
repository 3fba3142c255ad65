"""The documentation is right: code runs, tables of refusals hold, links lead somewhere, nothing is left out."""

from __future__ import annotations

import importlib.util
import inspect
import math
import re
import warnings
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch
import yaml

import lightning_dopt
from lightning_dopt import (
    Plan,
    Sync,
    Until,
    asynchronous,
    bilevel,
    callbacks,
    combine,
    compress,
    corrections,
    local_learning,
    lowrank,
    outer,
    pipeline,
    plans,
    sharded,
    topology,
    zeroth_order,
)
from lightning_dopt.forecast import forecast
from tests.support.problems import reaches

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
FENCE = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
STARTS = re.compile(r"\.fit\(|init_process_group\(|ProcessGroupWorld\(")

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda p: f"{p.parent.name}/{p.stem}")


def prose(page: Path) -> str:
    """A page without its fenced blocks."""
    return FENCE.sub("", page.read_text())


@each_page
def test_blocks_run(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = page.read_text()
    names: dict[str, Any] = {"__name__": f"docs.{page.stem}"}
    for block in FENCE.finditer(text):
        if block[1].strip() == "python":
            assert not STARTS.search(block[2]), "blocks that start processes are marked `python no-run`"
            above = "\n" * (text[: block.start()].count("\n") + 1)  # errors name the line of the page
            exec(compile(above + block[2], str(page), "exec", dont_inherit=True), names)


@each_page
def test_blocks_that_do_not_run_are_python(page: Path) -> None:
    for block in FENCE.finditer(page.read_text()):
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


REFUSALS = tables(DOCS / "reference" / "refusals.md")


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


@pytest.mark.parametrize("code", REFUSALS["What warns"])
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


@each_page
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if target.startswith("https://"):
            continue
        file, _, anchor = target.partition("#")
        other = (page.parent / file).resolve() if file else page
        if other.suffix in (".png", ".ipynb", ".json"):
            assert other.exists(), target
            continue
        assert other in PAGES, target
        assert not anchor or anchor in anchors(other), target


def test_every_page_is_in_the_menu() -> None:
    config = yaml.safe_load((ROOT / "mkdocs.yml").read_text())

    def pages(node: Any) -> list[str]:
        if isinstance(node, str):
            return [node]
        return [p for child in (node.values() if isinstance(node, dict) else node) for p in pages(child)]

    notebooks = [str(path.relative_to(DOCS)) for path in DOCS.glob("notebooks/*.ipynb")]
    assert set(pages(config["nav"])) >= {*notebooks, *(str(p.relative_to(DOCS)) for p in PAGES)}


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
    spec = importlib.util.spec_from_file_location("hooks", DOCS / "hooks.py")
    assert spec is not None
    assert spec.loader is not None
    hooks = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(hooks)
    pages = "\n".join(hooks.on_page_markdown(page.read_text()) for page in sorted(DOCS.glob("reference/api*.md")))
    return set(re.findall(r"^::: \S+\.(\w+)$", pages, re.MULTILINE))


def test_every_public_name_is_explained() -> None:
    """On a reference page, or in code on another page, since some names are ordinary words."""
    code = []
    for page in PAGES:
        code += [block[2] for block in FENCE.finditer(page.read_text())] + re.findall(r"`([^`\n]+)`", prose(page))
    words = set(re.findall(r"\w+", " ".join(code)))
    missing = sorted(public() - words - on_reference_pages() - {"annotations"})
    assert not missing, f"no page under docs/ mentions {', '.join(missing)}"


def test_every_recipe_is_among_the_examples() -> None:
    examples = (DOCS / "reference" / "recipes.md").read_text()
    recipes = ROOT / "recipes"
    names = [path.stem for path in recipes.glob("*/*.yaml")]
    names += [path.parent.name for path in recipes.glob("*/__main__.py")]
    missing = [name for name in names if not re.search(rf"\b{name}\b", examples)]
    assert not missing, f"docs/reference/recipes.md does not name {', '.join(missing)}"


# ---------------------------------------------------------------------- choosing.md: the table of all methods


def method_rows() -> dict[str, dict[str, str]]:
    """The tables of all methods as one, by method and column."""
    part = (DOCS / "guides" / "choose.md").read_text().split("## All methods")[1].split("\n## ")[0]
    rows: dict[str, dict[str, str]] = {}
    for table in re.findall(r"(?:^\|.*\n)+", part, re.MULTILINE):
        lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
        for row in lines[2:]:
            rows.setdefault(row[0].strip("`"), {}).update(zip(lines[0], row, strict=True))
    return rows


ROWS = method_rows()
DIGRAPH = [[1, 2], [2], [3], [4, 5], [5, 0], [6], [7], [0]]
top = compress.TopK(0.25)
COARSE: dict[str, dict[str, Any]] = {
    "powersgd": {},
    "dgc": {"ratio": 0.25, "momentum": 0.5, "warmup": (), "dense_below": None},
    "gmf": {"ratio": 0.25, "momentum": 0.5},
    "terngrad": {},
    "drive": {},
    "qsgd": {"dense_below": None},
    "sign_sgd": {},
    "one_bit_adam": {"dense_steps": 20},
    "dion": {},
    "efficient_adam": {},
    "ef21": {"codec": top},
    "econtrol": {"codec": top},
    "diana": {},
    "fedzip": {"ratio": 0.25},
    "sketched": {"codec": compress.RandK(0.25)},
    "scaffold": {},
    "scallion": {"codec": compress.RandK(0.5)},
    "scafcom": {"codec": compress.TopK(0.5)},
}
OPTIONS: dict[str, dict[str, Any]] = {
    "weighted_gossip": {"counts": [1] * 8},
    "local_gda": {"maximise": "x.*"},
    "apfl": {"match": "*"},
    "cellm": {"match": "*"},
    "dipaco": {"paths": [[0]] * 8, "modules": ["*"]},
}
each_method = pytest.mark.parametrize("name", plans.__all__)


def fits(name: str, topology: Any) -> str:
    """What a plan says of a topology of eight: ``""`` if it is refused, else ``"yes"``, or ``"warned"``."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            getattr(plans, name)(topology=topology, **OPTIONS.get(name, {})).check(8)
        except ValueError:
            return ""
    return "warned" if caught else "yes"


def test_the_table_has_all_methods() -> None:
    assert set(ROWS) == set(plans.__all__)


@each_method
def test_messages_of_the_table(name: str) -> None:
    plan = getattr(plans, name)(**OPTIONS.get(name, {}))
    often = [sync for sync in plan if not sync.when.at_end]
    often = [sync for sync in often if not isinstance(sync.when, Until)]  # another follows
    parts = {getattr(sync.what, "of", 1) for sync in often}
    assert int(ROWS[name]["messages"]) * max(parts, default=1) == sum(
        sync.combine.exchanges(sync.topology, 8) for sync in often
    )


@each_method
def test_vectors_of_the_table(name: str) -> None:
    """What lives inside one step only (copies in flight, of gradients) is left out; so are a plan's small numbers."""
    options = {"topology": topology.Directed(DIGRAPH)} if name in ("sgp", "push_diging") else OPTIONS.get(name, {})
    shapes = {f"x.{k}.weight": (1000, 100) for k in range(10)}
    memory = forecast(getattr(plans, name)(**options), 8, shapes, steps=1).memory
    kept = sum(v for k, v in memory.items() if k not in ("in flight", "gradient copy", "tracker copy")) / 4e6
    said, _, per_neighbor = ROWS[name]["vectors"].partition(" ")
    assert int(said) * (2 if per_neighbor else 1) == round(kept)  # of rank 0, the root of a tree


@each_method
def test_exactness_of_the_table(name: str) -> None:
    width = 64 if name in COARSE else 1  # so that compressors have something to leave out
    minimisers = torch.stack([(k + 1) * (1 + torch.arange(width) * (1.0 + k)).cos() / math.cos(1) for k in range(4)])
    best = (torch.arange(1.0, 5.0)[:, None] * minimisers).sum(0) / 10

    def backward(rank: int, parameters: dict[str, torch.Tensor], step: int) -> None:
        parameters["x"].grad = (rank + 1) * (parameters["x"].detach() - minimisers[rank])

    if name in ("drcgd", "riemannian_tracking"):
        pytest.skip("trains matrices, see test_stiefel.py")
    if name == "local_gda":
        pytest.skip("plays games, see test_federated.py")
    special: dict[str, dict[str, Any]] = {
        "weighted_gossip": {"counts": [1] * 4},
        "streaming_diloco": {"fragments": 1},
        "apfl": {"match": "*"},
        "cellm": {"match": "*"},
        "dipaco": {"paths": [[0]] * 4, "modules": ["*"]},
        "fedspeed": {"sync_every": 10, "rho": 0.0, "weight": 1.0},
        "post_local_sgd": {"start": 20},
        "desloc": {"states": {"momentum_buffer": 40}},
        "mt_dao": {"states": {"momentum_buffer": 20}},
        "savic": {"scope": "local"},
        **COARSE,
    }
    make = getattr(plans, name)
    rounds = inspect.signature(make).parameters.get("sync_every")
    often = {"sync_every": min(rounds.default, 20)} if rounds is not None else {}
    plan = make(**{**often, **special.get(name, {})})
    momentum = 0.5 if name in ("qg_dsgdm", "dmsgd", "desloc", "mt_dao") else 0.0

    def inner(ps: list[torch.Tensor]) -> torch.optim.Optimizer:
        if name in ("one_bit_adam", "efficient_adam"):
            return torch.optim.Adam(ps, lr=0.04)
        return torch.optim.SGD(ps, lr=0.04, momentum=momentum)

    start = torch.zeros(width, dtype=torch.float64)
    run = lightning_dopt.Simulation(plan, 4, lambda rank: {"x": start.clone()}, backward, inner)
    if ROWS[name]["exact"] in ("yes", "nearly"):
        assert reaches(run, best, 1e-3, 500)
    else:
        assert ROWS[name]["exact"] in ("no", "as `b` fades")
        assert float((run.run(200).finish().stacked() - best).abs().max()) > 5e-3


@each_method
def test_topologies_of_the_table(name: str) -> None:
    if "topology" not in inspect.signature(getattr(plans, name)).parameters:
        assert ROWS[name]["topology"] == "-"
        return
    changing = fits(name, topology.RandomPairs())
    if fits(name, topology.Directed(DIGRAPH)):
        expected = "any"
    elif fits(name, topology.Exponential()):
        expected = "balanced"
    else:
        expected = "undirected" if changing else "fixed, undirected"
    assert ROWS[name]["topology"] == expected + ("; changing: low momentum" if changing == "warned" else "")
