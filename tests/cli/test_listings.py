"""``dopt list`` and ``dopt recipes`` fit on one screen, and their groups lead to everything else."""

import re
from pathlib import Path

import pytest
from lightning.pytorch.strategies import StrategyRegistry

from lightning_dopt_command import answer, listing, recipes

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["list", "recipes"])
def test_one_screen_names_groups_that_hold_everything(command):
    screen = answer([command])
    assert len(screen.splitlines()) <= 50
    assert max(map(len, screen.splitlines())) <= 100

    def entries(text):
        return {" ".join(line.split()) for line in text.splitlines()}

    groups = re.findall(r"^  (\w+) +\d+  ", screen, re.MULTILINE)
    assert set().union(*(entries(answer([command, group])) for group in groups)) == entries(answer([command, "--all"]))


def test_what_is_advised_first_exists():
    assert set(listing.FIRST) - set(StrategyRegistry.available_strategies()) == {"s3://bucket/run"}
    assert re.search("fail.*speed.*dopt host", answer(["list"]))
    screen = answer(["recipes"])
    assert set(re.findall(r"dopt fit -c (\S+)", screen)) <= set(recipes.files())
    assert set(re.findall(r"dopt recipes run (\S+)", screen)) <= set(recipes.comparisons())


def test_a_name_gives_its_entry():
    entry, paper = answer(["list", "diloco"]).splitlines()
    assert entry.startswith("  diloco* ")
    assert "2311.08105" in paper
    assert answer(["recipes", "llm/ddp"]).splitlines()[-1].startswith("llm/ddp  Lightning's own DDP")


@pytest.mark.slow
def test_nothing_advises_to_install_this_package_by_its_name():
    """It is on no index, where its name would find nothing, or a stranger's package."""
    folders = ("lightning_dopt", "lightning_dopt_command", "recipes", "docs", "benchmarks")
    files = [*ROOT.glob("*.md"), *(file for folder in folders for file in (ROOT / folder).rglob("*"))]
    by_name = re.compile(r"pip install [\"']?lightning.dopt(?![\w\[\],]* @ git\+)")
    texts = (file for file in files if file.suffix in (".py", ".md", ".yaml", ".ipynb", ".sh"))
    assert not [str(file.relative_to(ROOT)) for file in texts if by_name.search(file.read_text())]
