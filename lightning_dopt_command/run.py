"""``dopt run``: let a command that has no place for an import know the names of the strategies."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from lightning_dopt_command import system
from lightning_dopt_command.errors import BadInputError

HELP = """usage: dopt run -- COMMAND ...

Runs a command in which Trainer(strategy="gossip") and all other names of `dopt list` work without an import,
with lightning and with pytorch_lightning. For example:

  dopt run -- python train.py trainer.strategy=gossip

`dopt host` and `dopt join` do the same for their commands."""
_STARTUP = Path(__file__).resolve().parent / "hosted" / "startup"


def python_path(environment: Mapping[str, str]) -> str:
    """Return a ``PYTHONPATH`` with which Python imports the package once a Trainer asks for its strategies."""
    return os.pathsep.join(filter(None, [str(_STARTUP), environment.get("PYTHONPATH")]))


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit status.

    Raises:
        BadInputError: there is no such program.
    """
    command = list(words)
    if command[:1] in (["-h"], ["--help"]):
        print(HELP)
        return 0
    if command[:1] == ["--"]:
        del command[0]
    if not command:
        raise BadInputError("a command is needed, as in: dopt run -- python train.py")
    environment = {**os.environ, "PYTHONPATH": python_path(os.environ)}
    try:
        if system.CAN_FORK:  # the command then gets the signals of a scheduler itself
            os.execvpe(command[0], command, environment)
        return subprocess.call(command, env=environment)
    except OSError as error:
        raise BadInputError(f"cannot start {command[0]!r}: {error.strerror}") from error
