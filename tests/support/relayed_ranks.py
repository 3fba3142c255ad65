"""Real launchers on loopback that run ``relayed_job.py``. They and their commands are forks, which need not import torch."""

import asyncio
import json
import math
import os
import runpy
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

import lightning_dopt_command
from lightning_dopt_command.hosted import ranks
from tests.support.forked import Forked, detach
from tests.support.hosted_commands import ROOT, until
from tests.support.hosts import Relay
from tests.support.ports import free_port
from tests.support.tools import need_linux

JOB = str(Path(__file__).with_name("relayed_job.py"))
POPEN = subprocess.Popen


class Machine:
    """A program that runs in a folder of its own."""

    def __init__(self, folder, words, variables):
        self.folder = folder
        folder.mkdir(exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DOPT_")}
        environment |= {"PYTHONPATH": str(ROOT), **variables}
        with (folder / "log").open("w") as log:
            self.process = Forked([sys.executable, *map(str, words)], environment, folder, log, log, True)

    @property
    def said(self):
        return (self.folder / "log").read_text()

    def says(self, text):
        until(lambda: self.process.poll() is not None or text in self.said)
        assert text in self.said, self.said
        return self

    def ends(self, status=0):
        assert self.process.wait(200) == status, self.said
        return self

    def result(self):
        return json.loads((self.ends().folder / "result.json").read_text())


class Machines:
    def __init__(self, folder):
        need_linux("fixed ranks by invitation")
        self.folder = folder
        self.port = free_port()
        self.started = []

    def start(self, name, words, variables):
        self.started.append(Machine(self.folder / name, words, variables))
        return self.started[-1]

    def launch(self, name, words, job, python=None, **variables):
        command = [python, JOB] if python else [sys.executable, __file__, "job"]
        command = [] if job is None else ["--", *command, json.dumps(job)]
        return self.start(name, [__file__, *words, "--name", name, *command], variables)

    def host(self, count, job, *words, **options):
        listen = ["--port", self.port, "--bind", "127.0.0.1", "--machines", count]
        return self.launch("a", ["host", *listen, *words], job, **options).says("dopt join INVITATION")

    def join(self, name, job, *words, **options):
        return self.launch(name, ["join", self.folder / "a/dopt_run/invitation", *words], job, **options)

    def recipe(self, *commands):
        """Start a host and a joining machine, with the words of a ``dopt`` command for each."""
        listen = ["--port", self.port, "--bind", "127.0.0.1", "--machines", 2]
        launchers = {"a": ["host", *listen], "b": ["join", self.folder / "a/dopt_run/invitation"]}
        started = []
        for (name, words), command in zip(launchers.items(), commands, strict=True):
            dopt = [sys.executable, "-m", "lightning_dopt_command", *command.split()]
            started.append(self.start(name, [__file__, *words, "--name", name, "--restarts", "0", "--", *dopt], {}))
            started[0].says("dopt join INVITATION")
        return started

    def over_plain_gloo(self, count, job):
        """Return the results of the same job without launchers."""
        meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(count)}
        meeting["LOCAL_RANK"] = "0"  # without it, a plain loop takes all ranks for one machine
        words = [JOB, json.dumps(job | {"nodes": count})]
        nodes = [self.start(f"plain{k}", words, meeting | {"NODE_RANK": str(k), "RANK": str(k)}) for k in range(count)]
        return [node.result() for node in nodes]


def results_of(machines):
    return sorted((machine.result() for machine in machines), key=lambda result: result["rank"])


@pytest.fixture
def machines(tmp_path):
    made = Machines(tmp_path)
    yield made
    for each in made.started:
        each.process.kill()
        each.process.wait()
        print(f"--- {each.folder.name}\n{each.said[-3000:]}")


@contextmanager
def bad_link(port, reset_every=math.inf, **target):
    """Yield a way to a port that resets all its connections after so many bytes."""
    loop = asyncio.new_event_loop()
    link = loop.run_until_complete(Relay(port, **target).__aenter__())
    link.reset_every = reset_every
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield link
    finally:
        asyncio.run_coroutine_threadsafe(link.__aexit__(), loop).result(30)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def main():
    detach()
    if sys.argv[1] == "job":
        del sys.argv[1]
        runpy.run_path(JOB, run_name="__main__")
        return
    fork = subprocess.Popen
    subprocess.Popen = lambda words, **options: (POPEN if words[1] == JOB else fork)(words, **options)
    ranks.FIRST_REMINDER = 0.0
    lightning_dopt_command.main()


if __name__ == "__main__":
    from tests.support import relayed_ranks

    relayed_ranks.main()
