"""``dopt status``, ``dopt stop`` and ``dopt rewind``."""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict

from lightning_dopt_command.errors import BadInputError, RefusalError, RefusingParser, as_refusal, is_for_user
from lightning_dopt_command.overview import sources
from lightning_dopt_command.overview.ranks import RankedRun
from lightning_dopt_command.overview.terminal import as_text
from lightning_dopt_command.store import credentials, kept, log, places, series, status, stopping

_ABOUT = {
    "status": "Show a run and its machines.",
    "stop": "End a run after its next round.",
    "rewind": "Take a hosted run back to an earlier model, whether it is training or not.",
}


def answer(name: str, words: Sequence[str]) -> str:
    """Return the output of one of the commands.

    Raises:
        BadInputError: there is no such run, or its store cannot be reached.
    """
    try:
        return command(name, words)
    except (ValueError, OSError, ImportError) as error:
        # An ImportError names the package that a bucket or a secret needs.
        if not (is_for_user(error) or isinstance(error, ImportError)):
            raise
        raise BadInputError(places.without_invitation(str(error))) from error


def command(name: str, words: Sequence[str]) -> str:
    """Run the command with a name.

    Raises:
        ValueError: bad input.
        OSError: the store cannot be reached.
    """
    given = _parser(name).parse_args(words)
    if name == "rewind":
        from lightning_dopt_command.store.host.rewind import rewind  # its locks do not exist on Windows

        return asyncio.run(rewind(given.dir, given.step, given.run))
    try:
        if name == "status":
            return asyncio.run(_status(given))
        return asyncio.run(_stop(given))
    except OSError as error:
        if not is_for_user(error) or places.own_copy(given.url) is None:
            raise
        raise as_refusal(OSError(f"{error}; `dopt export {given.url} FOLDER` reads this machine's own copy")) from error


def _parser(name: str) -> RefusingParser:
    parser = RefusingParser(prog=f"dopt {name}", description=f"{_ABOUT[name]} A sealed run needs {log.SECRET}.")
    parser.add_argument("--run", type=int, metavar="N", help=series.HELP)
    if name == "rewind":
        parser.add_argument("dir", metavar="DIR", help="the --dir of `dopt host`")
        parser.add_argument("--step", type=int, required=True, metavar="N", help=kept.STEP_HELP)
        return parser
    if name == "status":
        parser.add_argument("url", metavar="RUN", help=sources.RUN_HELP)
        parser.add_argument("--rounds", type=int, default=200, help="how many of the last rounds to count (200)")
        instead = parser.add_mutually_exclusive_group()
        instead.add_argument("--json", action="store_true", help="print the facts of `dopt watch` as JSON")
        instead.add_argument("--plan", action="store_true", help="print the plan that all machines follow instead")
    else:
        parser.add_argument("url", metavar="RUN", help=status.RUN_HELP)
        parser.add_argument("--undo", action="store_true", help="let a stopped run continue when its machines start")
    parser.add_argument("--store_options", help=credentials.OPTIONS_HELP)
    return parser


async def _status(given: argparse.Namespace) -> str:
    if given.rounds < 1:
        raise RefusalError(f"--rounds={given.rounds}: must be at least 1")
    address = series.address_of(given.url, given.run)
    async with sources.source_of(address, credentials.parse_options(given.store_options)) as source:
        if given.plan:
            if isinstance(source, sources.Logs):
                raise RefusalError("--plan is for hosted runs and buckets; with fixed ranks, read config.yaml")
            _, run = await source.connect()
            return str(run["plan_text"])
        overview = await source.read()
        if given.json:
            return json.dumps(asdict(overview))
        if isinstance(source, sources.Logs):
            return as_text(overview)
        return as_text(overview, await source.records(given.rounds))


async def _stop(given: argparse.Namespace) -> str:
    address = series.address_of(given.url, given.run)
    async with RankedRun(address) as ranked:
        if line := await ranked.stop(given.undo):
            return line
    client, _ = await status.connect(address, credentials.parse_options(given.store_options))
    async with client.store:
        if given.undo:
            return await stopping.undo(client)
        return await stopping.request(client)
