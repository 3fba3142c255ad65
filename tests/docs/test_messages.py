"""Readers search the manual for the message that they see, so a quoted message must be one that the package prints."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
VARIABLE = re.compile(r"\.\.\.|\d+|HOST:PORT")


def strings_of_the_package():
    for file in [*ROOT.glob("lightning_dopt*/**/*.py"), *ROOT.glob("recipes/llm/**/*.py")]:
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield node.value


@pytest.mark.slow
def test_troubleshooting_quotes_messages_that_exist():
    sources = "\n".join(path.read_text() for path in ROOT.glob("lightning_dopt*/**/*.py"))
    ranges = [f"dopt::{name}" for name in re.findall(r'\bphase\("(\w+)"\)', sources)]
    known = "\n".join([*strings_of_the_package(), *ranges])
    page = (ROOT / "docs" / "guides" / "troubleshooting.md").read_text()
    first_cells = re.findall(r"^\| (.+?) \|", page, re.MULTILINE)
    quotes = re.findall(r"`(.+?)`", "\n".join(first_cells))
    assert len(quotes) > 30
    stale = [quote for quote in quotes if any(words.strip() not in known for words in VARIABLE.split(quote))]
    assert not stale
