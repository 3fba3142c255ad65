"""The command lines of ``dopt host`` and ``dopt join``."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lightning_dopt_command.errors import RefusalError, RefusingParser
from lightning_dopt_command.hosted.child import program
from lightning_dopt_command.store import log, weights
from lightning_dopt_command.store.host import invitation

PORT = 29600
"""The command may be torchrun, which takes 29400 or 29500 for the ranks of its own machine."""
FOLDER = "dopt_run"

_HOST = """\
Open one encrypted port for a run, print the line with which other machines join it, and train:

  dopt host -- python train.py

The command trains on the devices of this machine. With strategy="slow_link", machines come and go at any time. With other
strategies of lightning_dopt they are fixed ranks, which need --machines. Without a command, this machine only serves.
The same line continues the run after any stop, and the invitation stays valid.

Exit status: that of the command; 2 for bad options, or if the folder or the port is in use."""

_JOIN = """\
Train as one more machine of a run, from its start or at any later time. This machine needs no open port:

  dopt join INVITATION -- python train.py

The command trains on the devices of this machine, with the same strategy as the others.

Exit status: that of the command; 2 for bad options, a folder in use, or an invitation that does not fit the host."""


@dataclass(frozen=True)
class LauncherOptions:
    """The options of both commands."""

    command: list[str]
    dir: Path
    name: str | None
    address: str | None
    restarts: int
    kill_hung: float | None
    allow_changes: bool
    local_fits: bool
    weight: str | None
    same_data: bool


@dataclass(frozen=True)
class HostOptions(LauncherOptions):
    """The options of ``dopt host``."""

    port: int
    bind: str
    machines: int
    keep_gb: float | None
    lockstep: bool


@dataclass(frozen=True)
class JoinOptions(LauncherOptions):
    """The options of ``dopt join``."""

    run: str | None = field(repr=False)


class _LauncherParser(RefusingParser):
    def __init__(self, name: str, usage: str, description: str) -> None:
        super().__init__(
            f"dopt {name}", f"dopt {name} {usage}", description, formatter_class=argparse.RawDescriptionHelpFormatter
        )
        self.add_argument("--dir", type=Path, default=FOLDER, help=f"this machine's folder (default {FOLDER})")
        self.add_argument("--name", help="this machine's name in the run (default: its host name with a random suffix)")
        restarts = "how many times a crashed command is restarted without progress in between (default 3)"
        self.add_argument("--restarts", type=int, default=3, metavar="N", help=restarts)
        hung = "kill and restart a command that has hung for so long (default: only say that it hangs)"
        self.add_argument("--kill_hung", type=float, metavar="MINUTES", help=hung)
        changes = "train although the script differs from the run's, or the self-check would turn it away"
        self.add_argument("--allow_changes", action="store_true", help=changes)
        local = "let fits with one of Lightning's own strategies train on this machine alone"
        self.add_argument("--local_fits", action="store_true", help=local)
        weight = (
            "this machine's weight in the mean of the changes if others have different data (default: its number of devices); "
            "`samples` on all machines says that all data are random parts of one data set"
        )
        self.add_argument("--weight", metavar="NUMBER|samples", help=weight)
        same = "on all machines: declare that their data sets are equal, if the run cannot tell that from their samples"
        self.add_argument("--same_data", action="store_true", help=same)

    def read(self, words: Sequence[str]) -> dict[str, Any]:
        """Return the options before ``--``, and the ``command`` after it."""
        cut = words.index("--") if "--" in words else len(words)
        command = list(words[cut + 1 :])
        given, unknown = self.parse_known_args(words[:cut])
        if unknown and unknown[0].startswith("-"):
            raise RefusalError(f"unknown option {unknown[0]}: see {self.prog} --help")
        if unknown:
            raise RefusalError(f"put -- before the command; usage: {self.usage}")
        if given.restarts < 0:
            raise RefusalError(f"--restarts {given.restarts}: must be at least 0")
        if given.kill_hung is not None and not given.kill_hung > 0:
            raise RefusalError(f"--kill_hung {given.kill_hung:g}: must be more than 0")
        if given.weight is not None:
            weights.parse(given.weight, "--weight ")
        if given.name is not None and not log.NAME.fullmatch(given.name):
            raise RefusalError(f"--name {given.name!r}: must be a letter or digit, then at most 79 of these or . _ -")
        if command and program(command[0]) is None:
            raise RefusalError(f"{command[0]}: command not found")
        return {"command": command, **vars(given)}


def parse_host(words: Sequence[str]) -> HostOptions:
    """Parse the words after ``dopt host``.

    Raises:
        ValueError: a bad option, or a command that does not exist.
    """
    parser = _LauncherParser("host", "[OPTION ...] [-- COMMAND ...]", _HOST)
    parser.add_argument("--port", type=int, default=PORT, help=f"the TCP port to open (default {PORT})")
    address = "the address at which others reach this port (default: that of this machine's default route)"
    parser.add_argument("--address", metavar="HOST[:PORT]", help=address)
    bind = "the address to listen on, such as 127.0.0.1 behind a tunnel (default: all of this machine)"
    parser.add_argument("--bind", default="", metavar="IP", help=bind)
    machines = "wait before the first step until N machines are ready to train, this one included (default 1)"
    parser.add_argument("--machines", type=int, default=1, metavar="N", help=machines)
    keep = "gigabytes of disk for up to 10 earlier models of a run (default: a quarter of the free disk)"
    parser.add_argument("--keep_gb", type=float, metavar="GB", help=keep)
    lockstep = "run slow_link on N fixed ranks, which see what they see under DDP, and all wait for the slowest"
    parser.add_argument("--lockstep", action="store_true", help=lockstep)
    options = HostOptions(**parser.read(words))
    if options.keep_gb is not None and not 0 <= options.keep_gb <= 1e9:
        raise RefusalError(f"--keep_gb {options.keep_gb:g}: must be a number of gigabytes, or 0 to keep none")
    if options.machines < 1:
        raise RefusalError(f"--machines {options.machines}: must be at least 1")
    if options.lockstep and options.machines < 2:
        raise RefusalError("--lockstep: needs the number of machines; add --machines N, with N at least 2")
    if not 0 < options.port < 65_536:
        raise RefusalError(f"--port {options.port}: must be from 1 to 65535")
    return options


def parse_join(words: Sequence[str]) -> JoinOptions:
    """Parse the words after ``dopt join``.

    Raises:
        ValueError: a bad option, or a command that does not exist.
    """
    parser = _LauncherParser("join", "[INVITATION] [OPTION ...] -- COMMAND ...", _JOIN)
    run = (
        f"the token that `dopt host` prints, or a file with it (default: the variable {invitation.VARIABLE}); "
        "or s3://, gs:// or az:// with a bucket and a path; or a folder that all machines share"
    )
    parser.add_argument("run", nargs="?", metavar="INVITATION", help=run)
    address = "reach the host here instead of at the invitation's address, for a mapped port or `ssh -L`"
    parser.add_argument("--address", metavar="HOST[:PORT]", help=address)
    options = JoinOptions(**parser.read(words))
    if not options.command:
        raise RefusalError("add the command after --: dopt join INVITATION -- python train.py")
    return options
