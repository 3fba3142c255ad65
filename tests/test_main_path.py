"""The page that walks through the main path names code that exists."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "lightning_dopt"


@pytest.mark.slow
@pytest.mark.smoke
def test_the_architecture_names_methods_in_the_files_that_have_them():
    page = (ROOT / "docs" / "architecture.md").read_text()
    steps = re.findall(r"(\w+)\.(\w+) {2,}([\w/]+\.py)", page)
    assert len(steps) > 20
    for owner, method, file in steps:
        tree = ast.parse((PACKAGE / file).read_text())
        classes = {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}
        assert method in {getattr(node, "name", None) for node in classes[owner].body}, (owner, file)
