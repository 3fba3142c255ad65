"""Run ``dopt slow`` with small programs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lightning_dopt_command import slow
from tests.support import tools

ROOT = str(Path(__file__).parents[2])
ENVIRONMENT = {**os.environ, "PYTHONPATH": ROOT}


@pytest.fixture(autouse=True)
def _quiet_forks(monkeypatch):
    """Older versions of ``tokenizers`` write to stderr in each fork, once an earlier test has used their threads."""
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")


@pytest.fixture(scope="module")
def _nodes():
    if reason := slow.missing(ms=1):
        tools.missing(reason)


needs_nodes = pytest.mark.usefixtures("_nodes")


def start(folder, *words):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    command = [*slow.COMMAND, *words]
    return subprocess.Popen(command, cwd=folder, env=ENVIRONMENT, text=True, start_new_session=True, **pipes)


def run(folder, *words):
    process = start(folder, *words)
    out, err = process.communicate(timeout=60)
    return process.returncode, out, err


def python(script):
    return ["--", sys.executable, "-c", script]
