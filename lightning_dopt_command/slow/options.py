"""The command line of ``dopt slow``."""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from lightning_dopt_command.errors import RefusalError, RefusingParser

_DESCRIPTION = """\
Run a command on several nodes of this machine, behind emulated links, and print the bytes of each node:

  dopt slow -n 2 --mbit 20 --ms 25 -- python train.py

The command runs once for each rank, with the environment of torchrun. Nodes reach each other and nothing else, so download
models and data first. SIGTERM and Ctrl-C are passed on to all ranks. Needs Linux, iproute2, and root or user namespaces.

With --hosted, node 0 runs `dopt host -- COMMAND` instead, and each other node `dopt join INVITATION -- COMMAND`.

Exit status: that of the first rank that fails; 124 after --timeout; 125 if the nodes cannot be made; 2 for bad options."""


PORT = 29500
"""The port of node 0 at which the others meet it."""


@dataclass(frozen=True)
class Options:
    """The options of ``dopt slow``; see :func:`parse`."""

    command: list[str]
    program: str
    """Absolute path of the command's first word."""
    nodes: int
    per_node: int
    hosted: bool
    machines: int
    mbit: float
    ms: float
    loss: float
    nat: bool
    open_ports: list[int]
    outages: list[tuple[float, float]]
    outage_file: Path | None
    disks: Path | None
    report: Path | None
    show: str
    timeout: float | None
    grace: float
    keep_going: bool

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return self.nodes * self.per_node


def _number(kind: Callable[[str], float], low: float, high: float, or_zero: bool = False) -> Callable[[str], float]:
    """Return a converter for argparse that accepts a range of numbers."""

    def convert(text: str) -> float:
        allowed = f"{'0 or ' * or_zero}a {'whole ' * (kind is int)}number from {low:,} to {high:,}"
        refusal = argparse.ArgumentTypeError(f"must be {allowed}, got {text!r}")
        try:
            value = kind(text)
        except ValueError:
            raise refusal from None
        if low <= value <= high or (or_zero and value == 0):
            return value
        raise refusal

    return convert


def _outage(text: str) -> tuple[float, float]:
    start, _, length = text.partition(":")
    seconds = _number(float, 0, 10**7)
    try:
        return seconds(start), seconds(length)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(f"must be START:SECONDS, such as 30:10, got {text!r}") from None


def _parser() -> argparse.ArgumentParser:
    parser = RefusingParser(
        prog="dopt slow",
        usage="dopt slow [OPTION ...] -- COMMAND ...",
        description=_DESCRIPTION,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, count, seconds = parser.add_argument, _number(int, 1, 64), _number(float, 0, 10**7)
    add("-n", "--nodes", type=count, default=2, metavar="N", help="number of nodes (default 2)")
    add("--per-node", "--per_node", type=count, default=1, metavar="K", help="ranks of each node (default 1)")
    add("--hosted", action="store_true", help="run the command under `dopt host` on node 0, `dopt join` on the others")
    add("--machines", type=count, default=1, metavar="N", help="with --hosted, that option of `dopt host` (default 1)")
    speed = "Mbit/s of each node's link, in each direction (default 0: no limit)"
    add("--mbit", type=_number(float, 0.1, 100_000, or_zero=True), default=0.0, help=speed)
    add("--ms", type=_number(float, 0, 5000), default=0.0, help="milliseconds from node to node, one way (default 0)")
    loss = "percent of the packets that are lost, each way (default 0)"
    add("--loss", type=_number(float, 0, 100), default=0.0, metavar="PERCENT", help=loss)
    add("--nat", action="store_true", help="put all nodes but node 0 behind NAT; they reach only its open TCP ports")
    port = _number(int, 1, 65_535)
    opened = "with --nat, a port that node 0 accepts; may be repeated (default 29500)"
    add("--open", dest="open_ports", type=port, action="append", default=[], metavar="PORT", help=opened)
    outage = "cut the last node off, START seconds after the start; may be repeated"
    add("--outage", dest="outages", type=_outage, action="append", default=[], metavar="START:SECONDS", help=outage)
    add("--outage-file", "--outage_file", type=Path, metavar="FILE", help="cut the last node off while FILE exists")
    disks = "give each node a disk of its own: node K works in DIR, and sees DIR/nodeK there"
    add("--disks", type=Path, metavar="DIR", help=disks)
    add("--report", type=Path, metavar="FILE", help="write bytes, seconds and exit statuses as JSON")
    add("--show", choices=("all", "first"), default="all", help="the ranks with visible standard output (default all)")
    add("--timeout", type=seconds, metavar="S", help="stop all ranks after this many seconds")
    grace = "seconds that ranks have to save and end once they are stopped (default 120)"
    add("--grace", type=seconds, default=120.0, metavar="S", help=grace)
    add("--keep-going", "--keep_going", action="store_true", help="do not stop the other ranks when one fails")
    return parser


def parse(words: Sequence[str]) -> Options:
    """Parse the words after ``dopt slow``.

    Raises:
        RefusalError: a bad option, or a command that does not exist.
    """
    words = list(words)
    cut = words.index("--") if "--" in words else len(words)
    command = words[cut + 1 :]
    given, unknown = _parser().parse_known_args(words[:cut])
    if not command:
        raise RefusalError("add the command after --: dopt slow -n 2 --mbit 20 -- python train.py")
    if unknown:
        raise RefusalError(f"unknown option {unknown[0]}: see dopt slow --help")
    program = shutil.which(command[0])
    if program is None:
        raise RefusalError(f"{command[0]}: command not found")
    if given.report is not None and (given.report.is_dir() or not given.report.parent.is_dir()):
        raise RefusalError(f"--report {given.report}: must be a file in a folder that exists")
    if given.machines > (given.nodes if given.hosted else 1):
        raise RefusalError(f"--machines {given.machines}: needs --hosted, and at least as many --nodes")
    if given.hosted and given.per_node > 1:
        raise RefusalError("--per-node: with --hosted each node runs the command once; give its Trainer the devices")
    if given.open_ports and not given.nat:
        raise RefusalError("--open needs --nat: without it all ports are open")
    if given.nat and not given.open_ports:
        given.open_ports = [PORT]
    if given.disks is not None:
        given.disks = given.disks.resolve()
        if Path(program).absolute().is_relative_to(given.disks):
            raise RefusalError(f"--disks {given.disks}: nodes would not see {program} in it; use a different folder")
    return Options(command, str(Path(program).absolute()), **vars(given))
