"""What the machines of a run have found out about the line of its host, for the host's terminal."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass

from lightning_dopt_command.store.client import Client, DamagedError
from lightning_dopt_command.store.log import CAPACITY, NAME, SITE, to_json


@dataclass(frozen=True)
class Verdict:
    """The finding of one machine."""

    name: str
    mbit: float
    """The rate at which the host has sent to all machines."""
    machines: int
    """The number of such machines with which the run is fastest at that rate."""
    is_full: bool
    """Whether the host's line has limited the rate. Otherwise it may carry more."""
    helps_bucket: bool
    """Whether the present machines would learn faster at a bucket."""
    slows: bool
    """Whether the machine makes the run slower."""

    def __str__(self) -> str:
        amount = "about" if self.is_full else "at least"
        line = (
            f"this host's line sends {amount} {self.mbit:,.0f} Mbit/s, which serves {amount} {self.machines:d} machines"
        )
        if self.slows:
            line = f"machine {self.name} slows the run, and its terminal says why; {line}"
        if self.helps_bucket:
            line += "; a bucket or a host with a faster upload would be faster: `dopt join s3://...` on all machines"
        return line


async def write(client: Client, site: str, verdict: Verdict) -> None:
    """Store the verdict of a site, in place of its last."""
    await client.write(f"{CAPACITY}/{site}", to_json(asdict(verdict)))


async def lines(client: Client) -> list[str]:
    """Return the stored verdicts in words, without those that a faulty machine has written."""
    found = []
    for site in filter(SITE.fullmatch, await client.names(CAPACITY)):
        with suppress(DamagedError, ValueError, TypeError):
            stored = dict(json.loads(await client.read(f"{CAPACITY}/{site}") or b""))
            verdict = Verdict(**stored)
            if NAME.fullmatch(verdict.name):
                found.append(str(verdict))
    return found
