"""The first snapshot of a large model at a host that only serves. Training has begun, and sites share its upload.

Sites with the same first weights have the same parts. So they write to one folder, and each skips the parts that are there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from lightning_dopt_command.store.log import Record, at

from . import snapshots
from .fragments import LARGEST
from .member import Member
from .progress import ProgressBar
from .snapshots import Blob


async def upload(member: Member, first: Record, blobs: Sequence[Blob]) -> None:
    """Upload parts until the run has a snapshot, whichever site completes it."""
    writing = asyncio.ensure_future(_write(member, first, blobs))
    try:
        while not writing.done():
            if await snapshots.exists_from(member.client, member.start, member.start):
                return
            await asyncio.wait([writing], timeout=5.0)
        writing.result()
    finally:
        writing.cancel()
        for blob in blobs:
            blob.file.close()


async def _write(member: Member, first: Record, blobs: Sequence[Blob]) -> None:
    client = member.client
    folder = at("parts", first.step, first.snapshot)
    parts = snapshots.parts_of(blobs)
    order = list(parts)
    # Two sites work from both ends.
    if member.number == 1:
        order.reverse()
    elif member.number > 1:
        client.jitter.shuffle(order)
    bar = ProgressBar(client.say, "uploads the first snapshot", sum(blob.size for blob in blobs))
    while missing := parts.keys() - await client.names(folder):
        bar.show(bar.total - LARGEST * len(missing))
        name = next(name for name in order if name in missing)
        blob, start = parts[name]
        blob.file.seek(start)
        await client.write(f"{folder}/{name}", blob.file.read(LARGEST))
    await client.decide(at("snapshots", first.step, first.snapshot), snapshots.index_of(folder, blobs))
