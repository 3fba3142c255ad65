"""Commands of ``dopt`` that need torch. See :mod:`lightning_dopt_command` for the others."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Sequence

from lightning_dopt.cli.audit import audit_method
from lightning_dopt.cli.chat import chat
from lightning_dopt.cli.compare import compare
from lightning_dopt.cli.data import data
from lightning_dopt.cli.describe import describe
from lightning_dopt.cli.evaluation import evaluate
from lightning_dopt.cli.export import export
from lightning_dopt.cli.own_code import add_working_directory
from lightning_dopt.cli.parsers import one_line
from lightning_dopt.cli.report import report
from lightning_dopt.cli.simulate import simulate, spread
from lightning_dopt.cli.topology import show_topology
from lightning_dopt.cli.training import DoptCLI, train
from lightning_dopt.cli.watch import watch
from lightning_dopt.cli.workers import workers_command
from lightning_dopt.errors import Refusal
from lightning_dopt_command import main, recipe_imports
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.names import LIGHTNING

__all__ = ["BadInputError", "DoptCLI", "main", "run", "spread", "workers_command"]

_TEXTS: dict[str, Callable[[Sequence[str]], str]] = {
    "audit": audit_method,
    "chat": chat,
    "compare": compare,
    "data": data,
    "describe": describe,
    "export": export,
    "report": report,
    "simulate": simulate,
    "topology": show_topology,
    "watch": watch,
}
_LOADS_MODELS_OR_DATA = (audit_method, chat, data, export)
"""Commands that give the user's files to other libraries, which refuse them with a plain ``ValueError`` or ``TypeError``."""


def run(arguments: Sequence[str] | None = None) -> None:
    """Run a command that needs torch.

    Args:
        arguments: The command and its options; ``None`` reads them from the command line.

    Raises:
        BadInputError: the command cannot be run as requested.
    """
    command, *words = sys.argv[1:] if arguments is None else arguments
    add_working_directory(words)
    recipe_imports.install()
    if command == "fit":
        train(arguments)
    elif command in LIGHTNING:
        evaluate([command, *words])
    elif command == "workers":
        raise SystemExit(workers_command(words))
    elif text := _answer(_TEXTS[command], words):  # only rank 0 has something to say
        print(text)


def _answer(command: Callable[[Sequence[str]], str], words: Sequence[str]) -> str:
    """Return the output of a command, and print its warnings. Bad input becomes one line, and a bug keeps its traceback."""
    # An ImportError names a missing extra, and an OSError a path or an address that the user has given.
    bad_input: tuple[type[Exception], ...] = (Refusal, ImportError, OSError)
    if command in _LOADS_MODELS_OR_DATA:
        bad_input += (ValueError, TypeError)
    try:
        with warnings.catch_warnings(record=True) as caught:
            text = command(words)
    except BadInputError:
        raise
    except bad_input as error:
        raise BadInputError(one_line(str(error))) from error
    for message in dict.fromkeys(str(warning.message) for warning in caught):
        print(f"warning: {message}", file=sys.stderr)
    return text
