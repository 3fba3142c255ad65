"""``benchmarks/`` has the package's folders, and every benchmark that a page, a result or a program names exists."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BENCHMARKS = ROOT / "benchmarks"
AT_THE_TOP = {
    "second_machine",
    "same_loss",
    "fine_tuning",
    "stopwatch",
    "hosted",
    "defaults",
    "gpu",
    "host_time",
    "tables",
    "support",
    "__init__",
}
"""The measurements of the main job, and what all benchmarks share."""
PROGRAMS = {"engine/scale"}
"""Folders that are one benchmark."""
NAMED = re.compile(r"(-m\s+)?(?<![\w./])(benchmarks(?:\.\w+)+)")


def modules() -> list[Path]:
    return [path.relative_to(BENCHMARKS).with_suffix("") for path in BENCHMARKS.rglob("*.py")]


def mentions() -> set[tuple[str, str, bool]]:
    """Each file with a module of ``benchmarks`` that it names, and whether it starts that as a program."""
    folders = (".ci", ".github", "benchmarks", "docs", "lightning_dopt", "lightning_dopt_command", "recipes", "tests")
    files = [*ROOT.glob("*.md"), ROOT / "Makefile", *(path for name in folders for path in (ROOT / name).rglob("*"))]
    texts = {"", ".ipynb", ".json", ".md", ".py", ".sh", ".yaml", ".yml"}
    return {
        (str(path.relative_to(ROOT)), name, bool(started))
        for path in files
        if path.suffix in texts and path.is_file() and "benchmarks." in (text := path.read_text(errors="replace"))
        for started, name in NAMED.findall(text)
    }


def exists(name: str, started: bool) -> bool:
    path = ROOT.joinpath(*name.split("."))
    file = path.with_suffix(".py")
    if started:
        return (path / "__main__.py").is_file() or (file.is_file() and '__name__ == "__main__"' in file.read_text())
    if file.is_file() or (path / "__init__.py").is_file():
        return True
    outer = path.parent.with_suffix(".py")
    return outer.is_file() and bool(re.search(rf"^(class |def )?{path.name}\b", outer.read_text(), re.MULTILINE))


def test_only_the_main_job_stands_at_the_top() -> None:
    assert {str(path) for path in modules() if len(path.parts) == 1} <= AT_THE_TOP


def test_the_folders_are_those_of_the_package() -> None:
    folders = {path.parent for path in modules() if path.parts[0] not in AT_THE_TOP}
    assert not [folder for folder in folders if not (BENCHMARKS / folder / "__init__.py").is_file()]
    homes = {folder.as_posix(): ROOT / "lightning_dopt" / folder for folder in folders} | {"recipes": ROOT / "recipes"}
    assert {name for name, home in homes.items() if not (home / "__init__.py").is_file()} == PROGRAMS


@pytest.mark.slow
def test_every_benchmark_that_is_named_exists() -> None:
    found = mentions()
    assert ("Makefile", "benchmarks.gpu", True) in found
    assert not sorted((file, name) for file, name, started in found if not exists(name, started))
