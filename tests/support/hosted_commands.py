"""Run ``dopt host`` and ``dopt join`` as processes."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.ports import free_port

ROOT = Path(__file__).parents[2]
PRELUDE = """
import json, os, pathlib, signal, subprocess, sys, time
here = pathlib.Path(os.environ["DOPT_DIR"])
def join():
    if not (here / "progress.json").exists():
        (here / "progress.json").write_text('{"fits": 1, "stage": "training"}')
    (here / "joined").touch()
def until(name):
    while not os.path.exists(name):
        time.sleep(0.01)
def count():
    with open(here / "starts", "a") as file:
        file.write(".")
    return len((here / "starts").read_text())
"""


def until(condition):
    deadline = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def python(script):
    return ["--", sys.executable, "-c", PRELUDE + script]


class Started:
    """A running ``dopt`` with its output in a file."""

    def __init__(self, words, log, **options):
        self._log = log
        with log.open("w") as out:
            self.process = subprocess.Popen([sys.executable, *words], stdout=out, stderr=out, **options)

    @property
    def said(self):
        return self._log.read_text()

    def says(self, text):
        until(lambda: self.process.poll() is not None or text in self.said)
        assert text in self.said
        return self

    def status(self, seconds=100):
        return self.process.wait(seconds)


class Machines:
    """Starts commands in one folder, where torch cannot be imported, and kills what is left of them."""

    def __init__(self, folder):
        self.folder, self.port, self.started = folder, free_port(), []
        (folder / "hidden").mkdir()
        (folder / "hidden" / "torch.py").write_text("raise ImportError('this machine has no torch')")

    def start(self, *words, variables=None, setting="", **options):
        # The seed_everything of an earlier test would seed these scripts too.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("DOPT_", "PL_"))}
        environment = inherited | {"PYTHONPATH": f"{self.folder / 'hidden'}:{ROOT}"} | (variables or {})
        program = ["-c", f"import sys, lightning_dopt_command as dopt\n{setting}\ndopt.main()", *map(str, words)]
        log = self.folder / f"log{len(self.started)}"
        options.setdefault("cwd", self.folder)
        self.started.append(Started(program, log, env=environment, start_new_session=True, **options))
        return self.started[-1]

    def host(self, *words, folder="a", **options):
        listen = ["--port", self.port, "--bind", "127.0.0.1"]
        return self.start("host", "--dir", folder, *listen, *words, **options).says("dopt join INVITATION")

    def join(self, *words, **options):
        return self.start("join", "--dir", "b", *words, **options)

    def word(self, folder="a"):
        return (self.folder / folder / "invitation").read_text().strip()

    def seen(self, folder):
        return json.loads((self.folder / folder / "seen").read_text())

    def has(self, name):
        until((self.folder / name).exists)


@pytest.fixture
def machines(tmp_path, monkeypatch):
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")  # older versions write to stderr in each fork
    monkeypatch.chdir(tmp_path)
    made = Machines(tmp_path)
    yield made
    for each in made.started:
        each.process.kill()
        each.process.wait()
