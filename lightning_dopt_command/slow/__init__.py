"""``dopt slow``: run a command on several nodes of this machine, behind emulated links. Imports no torch."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Sequence

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.slow import nodes, sandbox
from lightning_dopt_command.slow.faults import Faults
from lightning_dopt_command.slow.kernel import SetupError
from lightning_dopt_command.slow.links import Links, interface_bytes
from lightning_dopt_command.slow.options import Options, parse
from lightning_dopt_command.slow.output import say
from lightning_dopt_command.slow.ranks import Ranks

__all__ = ["COMMAND", "interface_bytes", "main", "missing"]

COMMAND = (sys.executable, "-m", __name__)
"""``dopt slow`` as the first words of a command line, for this interpreter."""


def main(words: Sequence[str]) -> int:
    """Run ``dopt slow`` with the words after ``slow``, and return its exit status."""
    try:
        options = parse(words)
    except RefusalError as error:
        say(str(error))
        return 2
    return sandbox.run(lambda signals: _run(options, signals))


def missing(ms: float = 0.0) -> str | None:
    """Return what this machine lacks for links with this delay, or ``None`` if ``dopt slow`` works here."""
    trial = [*COMMAND, "--mbit", "20", "--ms", str(ms), "--", "true"]
    done = subprocess.run(trial, capture_output=True, text=True, check=False)
    if done.returncode:
        return done.stderr.strip()
    return None


def _run(options: Options, signals: list[int]) -> int:
    """Make links and nodes, run the ranks, and report. This is the first process of the private namespaces."""
    nodes.prepare(options)
    faults = Faults(options.loss, tuple(options.outages), options.outage_file)
    links = Links(options.nodes, options.mbit, options.ms, faults, options.open_ports)
    if options.hosted and options.loss:
        links.lock_congestion_control()
    begun = time.monotonic()
    ranks = Ranks(options, links)
    status = ranks.wait(signals)
    seconds = time.monotonic() - begun
    sent, received = zip(*(links.bytes(node) for node in range(options.nodes)), strict=True)
    if status and not signals:
        for hint in nodes.hints(options, ranks.output.recent):
            say(hint)
    for node in range(options.nodes):
        say(f"node {node} sent {sent[node] / 1e6:,.2f} MB and received {received[node] / 1e6:,.2f} MB")
    say(f"ended with status {status} after {seconds:.1f} s")
    if options.report is not None:
        asked = {"nodes": options.nodes, "per_node": options.per_node, "mbit": options.mbit, "ms": options.ms}
        ended = {"seconds": round(seconds, 3), "status": status, "statuses": ranks.statuses}
        report = {"command": options.command, **asked, **ended, "sent": sent, "received": received}
        try:
            options.report.write_text(json.dumps(report) + "\n")
        except OSError as error:
            raise SetupError(f"--report {options.report}: {error.strerror}") from error
    return status
