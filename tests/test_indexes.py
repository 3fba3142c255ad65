"""The docstring of each large folder says where to find what."""

import ast
import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "lightning_dopt"


@pytest.mark.parametrize("folder", ["engine", "strategies/base", "strategies/replica"])
def test_the_index_of_a_folder_names_each_of_its_modules(folder):
    path = PACKAGE / folder
    modules = {file.stem for file in path.glob("*.py")} | {file.parent.name for file in path.glob("*/__init__.py")}
    docstring = ast.get_docstring(ast.parse((path / "__init__.py").read_text()))
    index = re.search(r"^Modules, by their job:\n\n(.*?)(\n\n|\Z)", docstring, re.DOTALL | re.MULTILINE)[1]
    assert set(re.findall(r"``([a-z_]+)``", index)) == modules - {"__init__"}
