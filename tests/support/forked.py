"""Python programs as forks of this process, which has torch and Lightning: a new interpreter imports them for ten seconds."""

from __future__ import annotations

import gc
import os
import runpy
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from multiprocessing import util
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

import pytest
import torch
from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

from lightning_dopt_command.system import guard


class Forked:
    """As much of ``subprocess.Popen`` as tests, Lightning and torchrun use, for ``python script.py`` and ``python -m module``.

    Programs that it starts in turn are forks as well.
    """

    def __init__(
        self,
        args: Sequence[str | Path],
        env: Mapping[str, str] | None = None,
        cwd: str | Path | None = None,
        stdout: Any = None,
        stderr: Any = None,
        start_new_session: bool = False,
        **_: Any,
    ) -> None:
        self.args, self.returncode = args, None  # type: Sequence[str | Path], int | None
        sys.stdout.flush()
        sys.stderr.flush()
        self.pid = os.fork()
        if self.pid:
            return
        for number, file in ((1, stdout), (2, stderr)):
            if file is not None:
                os.dup2(file if isinstance(file, int) else file.fileno(), number)
        if start_new_session:
            os.setsid()
        if env is not None:
            os.environ.clear()
            os.environ.update(env)
        os.chdir(cwd or ".")
        _become([str(arg) for arg in args])

    def poll(self) -> int | None:
        """The exit code, if the program has ended."""
        if self.returncode is None:
            ended, status = os.waitpid(self.pid, os.WNOHANG)
            self.returncode = os.waitstatus_to_exitcode(status) if ended else None
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the end."""
        end = time.monotonic() + (timeout or 300.0)
        while self.poll() is None:
            if time.monotonic() > end:
                raise subprocess.TimeoutExpired(list(map(str, self.args)), timeout or 300.0)
            time.sleep(0.02)
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Nothing if it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _started(args: Any, *more: Any, popen: Any = subprocess.Popen, **options: Any) -> Any:
    """Stands for ``subprocess.Popen``: Python programs are forks, others are what they are."""
    python = isinstance(args, (list, tuple)) and Path(args[0]).name.startswith("python")
    if not python or args[1] in ("-c", guard.__file__):
        return popen(args, *more, **options)
    program = Forked(args, **options)
    env = options.get("env") or {}
    if "TORCHELASTIC_RUN_ID" in env and "TORCHELASTIC_RUN_ID" not in os.environ:
        _hold_until_last(program, is_last=int(env["LOCAL_RANK"]) == int(env["LOCAL_WORLD_SIZE"]) - 1)
    return program


_held_workers: list[Forked] = []


def _hold_until_last(worker: Forked, is_last: bool) -> None:
    """Let no worker of torchrun connect to its store until all are forked.

    The store's thread looks up the name of each client. A fork at that moment inherits the resolver's lock, and hangs.
    """
    worker.send_signal(signal.SIGSTOP)
    _held_workers.append(worker)
    while is_last and _held_workers:
        _held_workers.pop().send_signal(signal.SIGCONT)


def _drop_files(keep: Sequence[int] = ()) -> None:
    # Not closed: objects of this process still have their numbers, and would use or close the next files that get them.
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in set(map(int, os.listdir("/dev/fd"))) - {0, 1, 2, nothing, *keep}:
        os.dup2(nothing, number, inheritable=False)


def detach() -> None:
    """Give up the parent's files and signal handlers, which a new program would not have."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _drop_files()


def _new_interpreter(path: bytes, args: Sequence[str], keep: Sequence[int]) -> int:
    """Stands for ``multiprocessing.util.spawnv_passfds``: a fork that has nothing but what is passed to it, and imports."""
    pid = os.fork()
    if pid:
        return pid
    _drop_files(keep)
    sys.modules["__main__"] = ModuleType("__main__")
    sys.argv = ["-c", "--multiprocessing-fork"]
    code: Any = 1
    try:
        exec(args[list(args).index("-c") + 1], {"__name__": "__main__"})
        code = 0
    except SystemExit as end:
        code = end.code
    except BaseException:
        sys.excepthook(*sys.exc_info())  # type: ignore[arg-type]
    os._exit(code or 0)


def _become(command: list[str]) -> NoReturn:
    """Run the program and end."""
    gc.freeze()  # see trainer_tools.py
    if sys.argv[1:2] in (["host"], ["join"]):  # the parent is a launcher, with sockets and locks
        detach()
    sys.stdin = open(os.devnull)  # noqa: SIM115
    sys.stdout, sys.stderr = (open(n, "w", buffering=1, closefd=False) for n in (1, 2))  # noqa: SIM115
    signal.signal(signal.SIGINT, signal.default_int_handler)  # pytest's parallel workers ignore it
    subprocess.Popen = subprocess_handler.Popen = _started  # type: ignore[assignment, misc]
    util.spawnv_passfds = _new_interpreter  # type: ignore[assignment]
    torch.cuda._is_in_bad_fork = bool  # type: ignore[assignment]  # Lightning may fork this fork
    if command[1] == "-u":  # torchrun
        del command[1]
    module = command[2] if command[1] == "-m" else None
    sys.argv = command[2:] if module else command[1:]
    code: Any = 0
    try:
        if module:
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        else:
            sys.path.insert(0, str(Path(command[1]).parent.absolute()))
            runpy.run_path(command[1], run_name="__main__")
    except SystemExit as end:
        code = end.code
    except BaseException:
        sys.excepthook(*sys.exc_info())  # type: ignore[arg-type]
        code = 1
    if isinstance(code, str):
        print(code, file=sys.stderr)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code if isinstance(code, int) else int(code is not None))


def run(
    command: Sequence[str | Path], folder: Path, env: Mapping[str, str] | None = None, timeout: float = 100.0
) -> str:
    """What the program prints; the test fails if it ends with an error."""
    log = folder / "log"
    with log.open("w") as out:
        program = Forked(command, env, folder, out, out, start_new_session=True)
        try:
            code = program.wait(timeout)
        finally:
            if program.returncode is None:
                os.killpg(program.pid, signal.SIGKILL)
                program.wait()
    if code:
        pytest.fail(f"{command} ended with {code}:\n{log.read_text()[-6000:]}")
    return log.read_text()
