"""Hosted runs between Linux and Windows, from the wheel. Only ``make windows`` collects this file."""

import os
import pty
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import tty
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file

from tests.support import pages, tools
from tests.support.status import samples_of
from tests.windows import wine

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

DOPT = {"linux": [sys.executable, "-m", "lightning_dopt_command"], "windows": wine.DOPT}
PYTHON = {"linux": sys.executable, "windows": "python"}
ROUNDING = {"rtol": 0, "atol": 1e-6}
"""For the last few values of a tensor, the two builds of torch round a product and a sum differently."""
LOCAL = ["--bind", "127.0.0.1"]


@pytest.fixture(scope="module")
def sandbox():
    if reason := wine.missing():
        tools.missing(reason)
    wine.set_up()
    with wine.Sandbox() as made:
        yield made


@pytest.fixture(scope="module")
def extras(sandbox):
    wine.install_libraries(wine.EXTRAS)


class Machine:
    """A folder, and the last command that has started in it."""

    def __init__(self, sandbox, system, folder):
        self.sandbox, self.system, self.folder = sandbox, system, folder
        self.variables = {"PYTHONPATH": str(wine.ROOT)} if system == "linux" else {}
        self.process = None
        self._logs = 0
        folder.mkdir()
        shutil.copy(wine.ROOT / "tests" / "windows" / "train.py", folder)

    def _start(self, words):
        self._logs += 1
        log = self.folder / f"log{self._logs}"
        return self.sandbox.start([*DOPT[self.system], *words], log, self.variables, cwd=self.folder), log

    def start(self, *words):
        self.process, self._log = self._start(words)

    def train(self, *launcher, workers=0):
        self.start(*launcher, "--", PYTHON[self.system], "train.py", workers)

    def run(self, *words):
        """Return the output of another command."""
        process, log = self._start(words)
        status = process.wait()
        process.copier.wait()
        assert status == 0, log.read_text()
        return log.read_text()

    @property
    def said(self):
        return self._log.read_text(errors="replace")

    @property
    def steps(self):
        """The step, the process and the backend of each step so far."""
        file = self.folder / "steps"
        return [line.split() for line in file.read_text().splitlines()] if file.exists() else []

    def until(self, condition):
        while not condition():
            assert self.process.poll() is None, self.said
            time.sleep(0.1)

    def invitation(self):
        self.until((self.folder / "dopt_run" / "invitation").exists)
        return (self.folder / "dopt_run" / "invitation").read_text().strip()

    def wait(self):
        """Return the exit status, once the log is complete."""
        self.process.copier.wait()
        return self.process.wait()

    @contextmanager
    def paused(self):
        (self.folder / "pause").touch()
        yield
        (self.folder / "pause").unlink()

    def succeeds(self):
        assert self.wait() == 0, self.said
        return torch.load(self.folder / "weights.pt")

    def processes(self, word):
        """Return the processes in this folder that have a word in their command. Wine gives them no parent."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.cwd() == str(self.folder) and word in " ".join(process.cmdline()):
                    found.append(process)
        return found

    def launcher(self):
        """Return the interpreter that ``dopt.exe`` has started."""
        (found,) = (each for each in self.processes("dopt.exe") if "python.exe" in " ".join(each.cmdline()))
        return found


@pytest.fixture
def machines(sandbox, tmp_path):
    made = [Machine(sandbox, system, tmp_path / f"{system} für alle") for system in ("linux", "windows")]
    yield made
    for machine in made:
        for process in machine.processes(""):
            with suppress(psutil.Error):
                process.kill()


def test_windows_joins_linux_and_resumes_after_a_crash(machines):
    linux, windows = machines
    (linux.folder / "hold").touch()
    (windows.folder / "hold").touch()
    (windows.folder / "crash").touch()
    linux.train("host", *LOCAL, "--machines", 2)
    windows.train("join", linux.invitation())
    windows.until(lambda: not (windows.folder / "crash").exists())
    with linux.paused():
        windows.until(lambda: len({process for _, process, _ in windows.steps}) == 2)
    for machine in machines:
        (machine.folder / "hold").unlink()

    torch.testing.assert_close(linux.succeeds(), windows.succeeds(), **ROUNDING)
    assert "failed with status 9; starting it again (1 of 3)" in windows.said
    assert re.search(r"Restoring states .*restart", windows.said)
    assert "gloo" not in {backend for _, _, backend in windows.steps}
    assert "self-check passed" in windows.said


@pytest.mark.usefixtures("extras")
def test_windows_hosts_through_ctrl_c_and_a_killed_launcher(machines):
    linux, windows = machines
    for machine in machines:
        (machine.folder / "hold").touch()
    windows.train("host", *LOCAL, workers=1)
    windows.until(lambda: len(windows.steps) > 8)
    windows.launcher().send_signal(signal.SIGINT)  # which Wine turns into Ctrl-C
    windows.wait()
    assert "KeyboardInterrupt" in windows.said
    assert "starting it again" not in windows.said
    assert not windows.processes("python")

    stopped_at = len(windows.steps)
    windows.train("host", *LOCAL)
    windows.until(lambda: len(windows.steps) > stopped_at + 8)
    assert int(windows.steps[stopped_at][0]) > 1
    windows.launcher().kill()
    while windows.processes("python"):
        time.sleep(0.1)
    windows.sandbox.restart_server()

    stopped_at = len(windows.steps)
    windows.train("host", *LOCAL)
    windows.until(lambda: len(windows.steps) > stopped_at)
    with windows.paused():
        linux.train("join", windows.invitation())
        linux.until(lambda: linux.steps)
    linux.until(lambda: len(linux.steps) > 8)
    assert len(samples_of(windows.run("status", "dopt_run"))) == 2
    for machine in machines:
        (machine.folder / "hold").unlink()
    weights = windows.succeeds()
    torch.testing.assert_close(linux.succeeds(), weights, **ROUNDING)

    windows.run("export", wine.path(windows.folder / "dopt_run"), "my model")
    torch.testing.assert_close(load_file(windows.folder / "my model" / "model.safetensors"), weights)

    windows.start("watch", "dopt_run")
    windows.until(lambda: "ssh -L" in windows.said)
    drive, *names = re.search(r"the address in (.*) in a browser", windows.said)[1].split("\\")
    address = Path(wine.variables()["WINEPREFIX"], "dosdevices", drive.lower(), *names).read_text().strip()
    fetch = f"import urllib.request as r; print(r.build_opener(r.ProxyHandler({{}})).open({address!r}).read().decode())"
    page = subprocess.run([*windows.sandbox.enter, sys.executable, "-c", fetch], capture_output=True, text=True)
    assert "<html" in page.stdout, page.stderr


def test_fixed_ranks_are_refused_on_windows(machines):
    linux, windows = machines
    linux.start("host", *LOCAL, "--machines", 2, "--lockstep")
    windows.train("join", linux.invitation())
    assert windows.wait() != 0
    assert 'fixed ranks need Linux, not Windows; use strategy="slow_link"' in windows.said


@pytest.mark.pretrained
@pytest.mark.usefixtures("extras")
def test_the_tutorial_with_a_linux_host(machines):
    from huggingface_hub import constants, snapshot_download

    linux, windows = machines
    ask_before, copy, hosting, _, status, export, ask_after = (
        words[1:] for words in pages.commands(wine.ROOT / "docs" / "tutorial.md")
    )
    snapshot_download(ask_before[1], allow_patterns=["*.json", "*.txt", "*.jinja", "model.safetensors"])
    linux.variables |= {"HF_HUB_OFFLINE": "1"}
    windows.variables = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": wine.path(constants.HF_HUB_CACHE)}
    for machine in machines:
        machine.run(*copy)

    linux.start("host", *LOCAL, "--machines", 2, *hosting[1:])
    invitation = linux.invitation()
    linux.until(lambda: "dopt join INVITATION" in linux.said)
    windows.start(*shlex.split(re.search(r"dopt (join INVITATION.*)", linux.said)[1].replace("INVITATION", invitation)))
    assert windows.wait() == 0, windows.said
    assert linux.wait() == 0, linux.said
    assert invitation not in windows.said
    assert "have different data" not in windows.said
    assert "step 64 of 64" in windows.run(*status)

    for machine in machines:
        machine.run(*export)
    torch.testing.assert_close(*(load_file(each.folder / "my_model" / "model.safetensors") for each in machines))
    assert "dopt" in windows.run(*ask_after).strip().splitlines()[-1].lower()


PASTED = """
from lightning_dopt_command.system import terminal

with open("lines", "w") as file:
    for _ in range(2):
        print(input("type>"), terminal.has_input(2.0), file=file)
"""


def test_a_console_tells_which_lines_were_pasted_together(sandbox, tmp_path):
    keyboard, console = pty.openpty()
    tty.setraw(console)  # or Linux would turn the key Enter into Ctrl-J
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), console)
    command = [*sandbox.enter, *wine.PYTHON, "-c", PASTED]
    process = subprocess.Popen(command, env=wine.variables(), cwd=tmp_path, **streams)
    os.close(console)
    with open(keyboard, "r+b", buffering=0) as terminal:
        shown = b""
        while b"type>" not in shown:
            shown += terminal.read(1000)
        terminal.write(b"one\rtwo\r")
        assert process.wait(100) == 0
    assert (tmp_path / "lines").read_text().splitlines() == ["one True", "two False"]
