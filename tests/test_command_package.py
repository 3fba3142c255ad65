"""The code that needs no torch is an ordinary package below ``lightning_dopt``."""

import ast
import importlib
import pkgutil
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest

import lightning_dopt_command

PACKAGE = Path(lightning_dopt_command.__file__).parent
MODULES = [module.name for module in pkgutil.walk_packages([str(PACKAGE)], "lightning_dopt_command.")]


@pytest.mark.slow
@pytest.mark.smoke
def test_no_module_is_loaded_twice():
    for name in ("lightning_dopt.cli", *MODULES):
        importlib.import_module(name)
    by_file = defaultdict(set)
    for name, module in list(sys.modules.items()):
        if name.startswith("lightning_dopt") and vars(module).get("__file__"):
            by_file[Path(module.__file__).resolve()].add(module)
    assert PACKAGE.resolve() / "store" / "client.py" in by_file
    assert not [modules for modules in by_file.values() if len(modules) > 1]


def packages_after(code):
    """Return the packages that a new interpreter has imported after some code."""
    program = f"import sys\n{code}\nprint(*sys.modules, file=sys.stderr)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    return {name.partition(".")[0] for name in done.stderr.split()}


@pytest.mark.slow
@pytest.mark.smoke
def test_no_module_needs_torch():
    imported = packages_after(f"import {', '.join(MODULES)}")
    assert "aiohttp" in imported
    assert not imported & {"torch", "lightning", "numpy", "lightning_dopt"}


def test_the_help_imports_nothing_slow():
    imported = packages_after("from lightning_dopt_command import main; main(['--help'])")
    assert not imported & {"torch", "asyncio", "aiohttp", "cryptography", "psutil"}


@pytest.mark.slow
@pytest.mark.smoke
def test_only_the_dispatcher_imports_the_main_package():
    importers = set()
    for file in PACKAGE.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                module = getattr(node, "module", None) or node.names[0].name
                if module.partition(".")[0] == "lightning_dopt":
                    importers.add(file.name)
    assert importers == {"dispatch.py"}


@pytest.mark.slow
@pytest.mark.smoke
def test_one_helper_writes_a_file_and_renames_it():
    """That is ``atomic``. These files rename on their own, since they move folders or files that were written earlier."""
    root = PACKAGE.parent
    rename = re.compile(r"(os|held)\.replace\(|\.rename\(|\)\.replace\(\w+\)")
    sources = [file for name in ("lightning_dopt", PACKAGE.name, "recipes") for file in (root / name).rglob("*.py")]
    assert {file.relative_to(root).as_posix() for file in sources if rename.search(file.read_text())} == {
        "lightning_dopt/checkpoints/shard_folders.py",
        "lightning_dopt/checkpoints/whole_files.py",
        "lightning_dopt/export/folder.py",
        "lightning_dopt_command/hosted/folder.py",
        "lightning_dopt_command/store/host/objects.py",
        "lightning_dopt_command/store/host/rewind.py",
        "lightning_dopt_command/system/held.py",
        "recipes/llm/finetune/cache.py",
    }
