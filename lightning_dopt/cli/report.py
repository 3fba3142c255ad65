"""``dopt report``: one HTML page that compares runs by their logs."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Sequence
from pathlib import Path

from lightning_dopt.cli.parsers import OneLine, count
from lightning_dopt.cli.report_page import Options, machines, page, runs
from lightning_dopt.comm import Link
from lightning_dopt.errors import RefusalError
from lightning_dopt_command import overview
from lightning_dopt_command.store.places import without_invitation


def report(arguments: Sequence[str]) -> str:
    """``dopt report``."""
    given = _parser().parse_args(list(arguments))
    link = Link(given.mbit, given.ms) if given.mbit or given.ms else None
    options = Options(link, given.train, given.val, given.parameters, given.n, group_seeds=not given.separate)
    stored = [address for address in given.runs if _is_store(address)]
    folders = [address for address in given.runs if address not in stored]
    try:
        glances = [asyncio.run(_read(overview.sources.Stored(address))) for address in stored]
    except ValueError as error:
        # Not only refusals lose their traceback here: it could show the invitation, which is a secret.
        raise RefusalError(without_invitation(str(error))) from None
    found = [machines.as_run(glance) for glance in glances]
    if folders:
        found += runs([Path(folder) for folder in folders], options)
    glance = None
    if len(found) == 1 and not found[0].seeds:
        glance = glances[0] if glances else _of_logs(folders[0])
    for run in found:
        if link is not None and not run.link_seconds:
            why = "; ".join(note for note in run.notes if "not logged" in note or "needs" in note)
            why = why or "time over the link needs the logs of a machine, such as runs/"
            warnings.warn(f"{run.name}: --mbit and --ms have no effect: {why}", stacklevel=1)
    file = Path(given.output)
    file.write_text(page(found, link, glance=glance), encoding="utf-8")
    return f"{file}: {', '.join(run.name for run in found)}"


def _is_store(address: str) -> bool:
    """Logs come first, also within the folder of a store."""
    return overview.sources.is_stored(address) and not overview.sources.Logs(address).has_metrics


async def _read(source: overview.sources.Stored) -> overview.Overview:
    try:
        return await source.read()
    finally:
        await source.close()


def _of_logs(folder: str) -> overview.Overview | None:
    """Return the machines of the run in a folder, unless it has no readings, or also those of other runs."""
    logs = overview.sources.Logs(folder)
    glance = logs.overview()
    return glance if logs.runs == 1 else None


def _parser() -> OneLine:
    parser = OneLine(
        prog="dopt report",
        description="Compare runs by loss, bytes and time on one HTML page, from the files of CSVLogger or TensorBoardLogger.",
    )
    parser.add_argument(
        "runs", nargs="+", metavar="RUN", help="folder with one or more runs, such as lightning_logs; or a hosted run"
    )
    parser.add_argument("-o", "--output", default="report.html", help="the page")
    parser.add_argument(
        "--mbit", type=float, default=0.0, help="also estimate the time over links with this bandwidth, in Mbit/s"
    )
    parser.add_argument("--ms", type=float, default=0.0, help="and with this one-way latency, in milliseconds")
    parser.add_argument(
        "--train", default="", help="name of the training loss; by default a metric with 'loss' in its name"
    )
    parser.add_argument(
        "--val", default="", help="name of the validation loss; by default one with 'val' and 'loss' in its name"
    )
    parser.add_argument(
        "--parameters", type=count, help="model parameters, to estimate the bytes of DDP, such as 7B or 1.3M"
    )
    parser.add_argument("-n", type=count, help="world size, if the logs do not record it")
    parser.add_argument("--separate", action="store_true", help="do not group runs that differ only in their seed")
    return parser
