"""``make test`` and ``make test-rest`` share no case, and leave none out."""

import os
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import parts

ROOT = Path(__file__).parents[1]


def case(nodeid, marks=(), fixtures=()):
    path = ROOT / nodeid.partition("::")[0]
    return SimpleNamespace(
        nodeid=nodeid, path=path, fixturenames=fixtures, get_closest_marker=lambda name: name in marks
    )


def selected(part, items):
    items, hook = list(items), SimpleNamespace(pytest_deselected=lambda items: None)
    parts.select(SimpleNamespace(getoption=lambda _: part, hook=hook), items)
    return [item.nodeid for item in items]


def test_each_case_is_in_one_part(request):
    items = [*request.session.items, *map(case, parts.costs())]
    assert sorted(nodeid for part in parts.PARTS for nodeid in selected(part, items)) == sorted(selected(None, items))
    assert len(selected(None, items)) == len(items)


def test_ci_runs_every_part_once():
    makefile, script = ((ROOT / name).read_text() for name in ("Makefile", ".ci/run"))
    targets = re.findall(r"^(?:timed|queue .*) (test\S*)$", script, re.MULTILINE)
    run = [re.search(rf"^{target}:.*\n.*--part (\w+)", makefile, re.MULTILINE)[1] for target in targets]
    assert sorted(run) == sorted(parts.PARTS)


@pytest.mark.parametrize("failing", ["nothing", "lint", "test", "install"])
def test_ci_continues_after_a_failure_and_reports_it(failing, tmp_path):
    script = shutil.copytree(ROOT / ".ci", tmp_path / "clone" / ".ci") / "run"
    for name in ("make", "tc", "chromium", "weed"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "$1" >> made; echo "E   in $1"; seq 50; test "$1" != {failing}')
        (tmp_path / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(["bash", script], env=environment, capture_output=True, text=True)

    expected = ["install", "oldest-env"]
    if failing != "install":
        workflow = (ROOT / ".github/workflows/ci.yml").read_text()
        expected += re.split(",? ", re.search(r"targets: \[(.*)\]", workflow)[1])
    assert sorted((tmp_path / "clone" / "made").read_text().split()) == sorted(expected)
    results = dict(re.findall(r"^(\S+) +\d+:\d\d  (\w+)$", done.stdout, re.MULTILINE))
    assert [results[name] for name in expected] == ["FAILED" if name == failing else "ok" for name in expected]
    assert done.returncode == (failing != "nothing")
    repeated = re.findall(r"The errors of (\S+):\nE   in \1\n", done.stdout[-1000:])
    assert repeated == [name for name in expected if name == failing]


def test_a_new_case_is_quick_unless_it_starts_ranks():
    new = "tests/test_new.py::test_it"
    found = [parts.part_of(each) for each in (case(new), case(new, ["trainer"]), case(new, fixtures=["ranks"]))]
    assert found == ["quick", "rest", "rest"]


@pytest.mark.parametrize("pattern", parts.ESSENTIAL)
def test_essential_cases_exist(pattern):
    assert any(re.match(f"tests/{pattern}", nodeid) for nodeid in parts.costs())
