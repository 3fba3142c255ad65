"""Find the code for a command line. Only the commands of :mod:`lightning_dopt.cli` import torch."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from difflib import get_close_matches
from importlib import import_module
from importlib.util import find_spec

from lightning_dopt_command.errors import BadInputError, RefusalError
from lightning_dopt_command.names import COMMANDS, LIGHTNING
from lightning_dopt_command.run import main as run_command
from lightning_dopt_command.system import process_list, terminal
from lightning_dopt_command.version import __version__

HELP = """usage: dopt COMMAND ...

train, with Lightning's command line
  dopt fit -c FILE.yaml [--trainer.strategy=diloco --trainer.strategy.sync_every=100]
  dopt fit -c RECIPE [--model.name NAME --data.path PATH]
  dopt recipes [GROUP | --all | copy RECIPE]   what comes with the package, such as llm/finetune and vision/finetune
  dopt recipes run NAME                        a paper's method next to its baselines, as a table
  dopt compare -c FILE.yaml --method A B ...   methods with the same tuning, seeds and budget: a table and figures
  dopt validate | test | predict -c FILE.yaml
  dopt run -- COMMAND ...                      your own command, which knows the strategies without an import
  dopt workers -n N -- COMMAND ...             N workers of an elastic run, each restarted when it fails
  dopt slow -n 2 --mbit 20 --ms 25 -- COMMAND  any command behind emulated slow links, with the bytes of each node

train on any machines, through one encrypted port or a bucket
  dopt host -- COMMAND ...                     open the port, train, and print the line for the other machines
  dopt join INVITATION -- COMMAND ...          train on another machine, from the start or at any later time
  dopt join URL -- COMMAND ...                 the same through s3://bucket/run, gs://..., az://... or /folder
  dopt fit -c RECIPE --trainer.strategy URL    start or join the run at such an address, without restarts
  dopt watch RUN                               a live page of all machines; RUN is a --dir, the invitation, the URL or runs/NAME
  dopt status RUN [--json]                     the same as text
  dopt stop RUN                                end it after the next round
  dopt export RUN FOLDER [--step N]            its model, or an earlier one
  dopt rewind DIR --step N                     on the host: take the run back to an earlier model

look before you train
  dopt data -c RECIPE --data.path PATH         what it would train on: splits, columns or classes, examples
  dopt list [GROUP | --all]                    methods with their papers, topologies, codecs and other components
  dopt describe METHOD [--OPTION VALUE ...]    options, communication, bytes and memory of a method
  dopt simulate METHOD -n N --mbit 20 --ms 25  bytes and time, compared to an all-reduce in every step
  dopt topology NAME -n N [--plot FILE.svg]    degree, spectral gap, rounds to the exact mean
  dopt topology FILE                           the same for a file with your own matrix
  dopt topology NAME -n N --lambda WEIGHTS     weighted losses or weighted mixing on that graph?
  dopt audit METHOD [--OPTION VALUE ...]       what can a neighbor reconstruct from its messages?

use and compare what you have trained
  dopt export CHECKPOINT FOLDER                the mean model, for transformers, peft, timm, or as safetensors
  dopt export CHECKPOINT FOLDER --merge        a whole model from a LoRA adapter
  dopt test MODEL [DATA]                       accuracy, F1 and confusion matrix, or perplexity
  dopt predict MODEL DATA [--output FILE]      classes or answers for a file or a folder, as CSV or JSON Lines
  dopt chat MODEL [--prompt TEXT]              talk to an export or a checkpoint; a classifier prints its labels
  dopt report RUN... [--mbit 20 --ms 25]       one HTML page: loss against steps, bytes and time

`dopt COMMAND --help` explains the options of a command, `dopt --version` prints the version."""


_TAKE_INVITATIONS = ("join", "status", "watch", "stop", "export", "report")


def answer(words: Sequence[str]) -> str | None:
    """Return the output of a command line, or ``None`` if it needs torch or runs other programs.

    Raises:
        BadInputError: an unknown command.
    """
    command = words[0] if words else None
    if command in ("-h", "--help", "help"):
        return HELP
    if command in ("-V", "--version", "version"):
        return f"lightning_dopt {__version__}"
    if command == "list":
        from lightning_dopt_command import listing

        return listing.answer(words[1:])
    if command == "recipes":
        from lightning_dopt_command import recipes

        runs = list(words[1:2]) == ["run"] and list(words[2:]) not in (["-h"], ["--help"])
        if runs:
            return None
        return recipes.answer(words[1:])
    if command in ("status", "stop", "rewind"):
        from lightning_dopt_command.overview import commands

        return commands.answer(command, words[1:])
    if command in LIGHTNING:
        from lightning_dopt_command import recipe_help

        return recipe_help.answer(command, words[1:])
    if command in COMMANDS:
        return None
    near = get_close_matches(command or "", COMMANDS, n=1)
    what = "a command is needed" if command is None else f"unknown command {command!r}"
    if near:
        raise BadInputError(f"{what}: did you mean {near[0]!r}?")
    raise BadInputError(f"{what}: one of {', '.join(COMMANDS)}")


def lightning_callbacks() -> list[object]:
    """Under a launcher, import the package when any Trainer is made, so that a forgotten strategy is noticed at once.

    Lightning calls this entry point for further callbacks, and gets none.
    """
    if os.environ.get("DOPT_DIR"):
        import_module("lightning_dopt")
    return []


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the console script; bad input prints one line to stderr and exits with status 2."""
    words = process_list.own_words() if arguments is None else list(arguments)
    terminal.use_utf8()
    try:
        if words and words[0] in _TAKE_INVITATIONS:
            words = arguments = _with_whole_invitation(words)
        text = answer(words)
        if words[0] == "run":
            raise SystemExit(run_command(words[1:]))
        if words[0] == "slow":
            from lightning_dopt_command import slow

            raise SystemExit(slow.main(words[1:]))
        if words[0] in ("host", "join"):
            from lightning_dopt_command import hosted

            raise SystemExit(hosted.main(words[0], words[1:]))
        if text is None:
            _check_libraries()
        if text is None and words[0] == "recipes":
            from lightning_dopt_command import recipes

            recipes.run(words[2:])
        elif text is None:
            if words[0] in LIGHTNING:
                from lightning_dopt_command import typos

                typos.before_imports(words)
            with _without_garbage_collection():
                from lightning_dopt.cli import run

            run(arguments)
        else:
            terminal.write(f"{text}\n")
        terminal.write("")  # a flush at the exit would print its error
    except BadInputError as error:
        program = "dopt"
        if words and words[0] in COMMANDS:
            program += f" {words[0]}"
        print(f"{program}: {_without_secret(str(error), words)}", file=sys.stderr)
        raise SystemExit(2) from None
    except BrokenPipeError:  # the reader has closed the pipe, such as `head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise SystemExit(1) from None


def _check_libraries() -> None:
    """Refuse a command that lacks what it needs. The package admits any jsonargparse, since projects pin old ones."""
    if find_spec("torch") is None:  # as on a machine that only serves
        raise BadInputError("needs torch; install it, or run this command on a machine that trains")
    from importlib.metadata import version  # which the quick commands do without

    found = version("jsonargparse")
    if not found.startswith("4.") or int(found.split(".")[1]) < 51:
        raise BadInputError(f'cannot use jsonargparse {found}: pip install "jsonargparse[signatures]>=4.51,<5"')


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Importing torch and Lightning creates millions of objects that all stay. Searching them takes a third of the time."""
    if "torch" in sys.modules or not gc.isenabled():  # the process belongs to another program
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _with_whole_invitation(words: Sequence[str]) -> list[str]:
    """Return the words with an invitation in one piece. Other users see neither that nor the keys of a bucket."""
    from lightning_dopt_command.store.host import invitation, pasted

    if any(secret in word.lower() for word in words for secret in (invitation.PREFIX, "--store_options")):
        process_list.hide(words)
    try:
        return pasted.reassembled(words)
    except RefusalError as error:
        raise BadInputError(str(error)) from None


def _without_secret(message: str, words: Sequence[str]) -> str:
    """Hide an invitation, also where the user has pasted it into the wrong command."""
    from lightning_dopt_command.store.host import invitation, pasted

    is_known = bool(words) and words[0] in COMMANDS
    if not is_known or any(invitation.PREFIX in word.lower() for word in words):
        return pasted.hidden(message)
    return message
