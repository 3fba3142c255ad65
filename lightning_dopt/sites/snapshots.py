"""Snapshots of the anchors, from which sites join, and the deletion of what they make superfluous.

With more than about two million trained weights, machines avoid sending the whole model uncompressed.

| event | what travels | bytes for each weight |
|---|---|---|
| a return from an outage | the difference from the shared model | 0.5, or 1 if it ends the run or replaces the model |
| a join | a fresh snapshot, or the missed rounds if these are smaller | about 2.7, and up to 8 more if the host only serves |
| the start at a host that only serves | the weights that are not pretrained, during training | 2 |
| the end | a last snapshot, only if that takes less than a minute | 8 |

Before a snapshot, all machines round the shared weights to 16-bit integers in blocks of 128, and the outer momentum to 4 bits.
Frozen weights and the final model are not rounded. With fixed rounds, snapshots are exact and take 8 bytes for each weight.

From about 18 million weights on, rounds assume an uplink of 10 Mbit/s until the links are measured. A single machine keeps them
long for three minutes, so that a second can catch up. If the last changes of a run would take more than three minutes in four
bits, they keep the bits of the rounds before.

A host also keeps earlier snapshots. After a week it has models of the last hours, of the last days, and of the beginning.
Keeping them causes no traffic. One model takes up to 8 bytes for each trained weight. If a command has several fits, the budget
holds for each. A run at a bucket keeps only its two newest snapshots. The small files that list the changes of old rounds take
disk too. The host compresses them and never deletes them; with ``DOPT_SECRET`` they do not shrink.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import json
import math
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from typing import IO, Any

from lightning_dopt.errors import as_refusal
from lightning_dopt_command.store import kept
from lightning_dopt_command.store.client import Client, DamagedError, each
from lightning_dopt_command.store.log import (
    ALONE,
    ALONE_PARTS,
    CONSTANT_PARTS,
    CONSTANTS,
    SITE,
    Record,
    at,
    number_of,
    read_record,
    step_of,
    steps_in,
    to_json,
)

from . import added, differences, trees
from .anchors import IN_MEMORY, Anchor
from .fragments import LARGEST
from .layout import Layout
from .pretrained import Lookup, nothing
from .progress import ProgressBar

UPLOADS, DOWNLOADS = 4, 8
"""Largest numbers of concurrent uploads and downloads of large objects."""


class Blob:
    """Bytes of any length on their way to or from the store. Large ones pass through a temporary file.

    Args:
        size: The most bytes that the blob will hold.
        warn: Called with a line if the folder for temporary files has no room for them.
    """

    def __init__(self, size: int, warn: Callable[[str], None]) -> None:
        self.size = size
        self.digest = ""
        self.file: IO[bytes] = io.BytesIO()
        if size > IN_MEMORY:
            folder = tempfile.gettempdir()
            if shutil.disk_usage(folder).free > 2 * size:
                self.file = tempfile.TemporaryFile()  # noqa: SIM115
            else:
                warn(
                    f"{folder} has too little room for {size / 1e9:.1f} GB of a snapshot, so it stays in memory; set TMPDIR"
                )

    @classmethod
    def of(cls, chunks: Iterable[bytes | memoryview], warn: Callable[[str], None]) -> Blob:
        """Return a blob with a copy of these bytes."""
        chunks = list(chunks)
        blob = cls(sum(map(len, chunks)), warn)
        with _refusing_full_disk():
            blob.file.writelines(chunks)
            blob.file.flush()
        blob.digest = digest_of(chunks)
        return blob

    def copy_of_file(self, warn: Callable[[str], None]) -> IO[bytes]:
        """Return another file with these bytes, which a thread can read during their upload."""
        file = Blob(self.size, warn).file
        self.file.seek(0)
        with _refusing_full_disk():
            shutil.copyfileobj(self.file, file)
        return file


@contextmanager
def _refusing_full_disk() -> Iterator[None]:
    """Make a refusal of the system's error for a temporary file. Errors of the store have no ``errno``, and pass."""
    try:
        yield
    except OSError as error:
        if error.errno is None:
            raise
        line = f"{error.strerror}: {tempfile.gettempdir()} cannot hold a snapshot; set TMPDIR"
        raise as_refusal(OSError(error.errno, line)) from error


def digest_of(chunks: Iterable[bytes | memoryview]) -> str:
    """Return the digest by which an index names the blob with these bytes."""
    digest = hashlib.sha256()
    for chunk in chunks:
        digest.update(chunk)
    return digest.hexdigest()


async def blobs_of(
    anchors: Iterable[Anchor], warn: Callable[[str], None], lookup: Lookup = nothing, packs: bool = False
) -> list[Blob]:
    """Return the content of a snapshot of anchors, without the tensors that ``lookup`` has. ``packs``: they are rounded."""

    def blob_of(anchor: Anchor) -> Blob:
        content = anchor.packed(lookup) if packs else anchor.shared(lookup)
        return Blob.of(trees.stream(content | added.description(anchor.fragment)), warn)

    return await asyncio.to_thread(lambda: list(map(blob_of, anchors)))


def parts_of(blobs: Sequence[Blob]) -> dict[str, tuple[Blob, int]]:
    """Return the blob and the first byte of each part, by its name."""
    parts = {}
    for number, blob in enumerate(blobs):
        for part, start in enumerate(range(0, blob.size, LARGEST)):
            parts[f"{number}.{part}"] = blob, start
    return parts


def index_of(folder: str, blobs: Sequence[Blob]) -> bytes:
    """Return the index of blobs with their parts in a folder."""
    sizes = [blob.size for blob in blobs]
    parts = [math.ceil(size / LARGEST) for size in sizes]
    return to_json({"folder": folder, "parts": parts, "sha256": [blob.digest for blob in blobs], "bytes": sizes})


async def write_blobs(
    client: Client, index: str, folder: str, blobs: Sequence[Blob], closes: bool = True, alone: bool = True
) -> None:
    """Write blobs in parts below ``folder``, and their index once the store is known to have all.

    The files of the blobs are closed afterwards, unless ``closes`` is false. ``alone``: no other site writes this index.

    Raises:
        TimeoutError: the store keeps cutting or dropping parts.
    """
    parts = {f"{folder}/{name}": part for name, part in parts_of(blobs).items()}
    lengths: dict[str, int] = {}
    bar = ProgressBar(client.say, f"uploads {index.rpartition('/')[0]}", sum(blob.size for blob in blobs))

    async def write(key: str) -> None:
        blob, start = parts[key]
        blob.file.seek(start)  # no await before the read: uploads share the file
        lengths[key] = await client.write(key, blob.file.read(LARGEST))
        bar.add(lengths[key])

    try:
        await each(write, parts, UPLOADS)
        slept = 0.0
        while incomplete := await client.incomplete(folder, lengths):
            if slept > client.timeout:
                raise as_refusal(
                    TimeoutError(
                        f"{client.store.url}: gave up on {incomplete[0]}: the store does not keep it; is it full?"
                    )
                )
            await each(write, incomplete, UPLOADS)
            pause = min(0.2 + slept, 60.0)
            await asyncio.sleep(pause)
            slept += pause
    finally:
        if closes:
            for blob in blobs:
                blob.file.close()
    await client.decide(index, index_of(folder, blobs), alone=alone)


async def download(
    client: Client, index: str, known: Sequence[str] = (), only: Collection[int] | None = None
) -> list[IO[bytes] | None]:
    """Return open files with what :func:`write_blobs` has written; ``None`` where its digest is the ``known`` one.

    With ``only``, it is also ``None`` for all blobs with other numbers.

    Raises:
        DamagedError: a part is missing or damaged.
    """
    listed = json.loads(await needed(client, index))
    part_counts = {}
    for number, parts in enumerate(listed["parts"]):
        is_known = number < len(known) and known[number] == listed["sha256"][number]
        if not is_known and (only is None or number in only):
            part_counts[number] = parts
    # Only the progress bar needs the sizes, so an index may lack them.
    sizes = listed.get("bytes") or [parts * LARGEST for parts in listed["parts"]]
    bar = ProgressBar(client.say, f"downloads {index.rpartition('/')[0]}", sum(sizes[number] for number in part_counts))
    with _refusing_full_disk(), ExitStack() as stack:
        files = {}
        places = []
        for number, parts in part_counts.items():
            files[number] = stack.enter_context(Blob(parts * LARGEST, client.warn).file)
            places += [(number, part) for part in range(parts)]

        async def read(place: tuple[int, int]) -> None:
            number, part = place
            content = await needed(client, f"{listed['folder']}/{number}.{part}")
            files[number].seek(part * LARGEST)
            bar.add(files[number].write(content))
            files[number].flush()

        await each(read, places, DOWNLOADS)
        # The stack closes the files only after an error.
        stack.pop_all()
    return [files.get(number) for number in range(len(listed["parts"]))]


@asynccontextmanager
async def downloaded(
    client: Client, index: str, known: Sequence[str] = (), only: Collection[int] | None = None
) -> AsyncIterator[list[IO[bytes] | None]]:
    """:func:`download`, for the time of a block."""
    with ExitStack() as stack:
        files = await download(client, index, known, only)
        for file in filter(None, files):
            stack.enter_context(file)
        yield files


async def needed(client: Client, key: str) -> bytes:
    """Read an object that must exist, or raise a :class:`DamagedError`."""
    content = await client.read_expected(key)
    if content is None:
        raise DamagedError(f"{client.store.url}: {key} is missing")
    return content


async def write(client: Client, step: int, site: str, blobs: Sequence[Blob]) -> None:
    """Write a snapshot, with one blob for each fragment."""
    await write_blobs(client, at("snapshots", step, site), at("parts", step, site), blobs)


async def restore(anchors: Iterable[Anchor], files: Sequence[IO[bytes] | None], lookup: Lookup) -> None:
    """Give anchors the state in the downloaded files of a snapshot."""
    for anchor, file in zip(anchors, files, strict=True):
        if file is not None:
            await asyncio.to_thread(anchor.load_shared, file, lookup)


async def write_constants(client: Client, site: str, content: bytes, groups: Sequence[Blob] = ()) -> None:
    """Write what an exported model needs besides the anchors. ``groups`` hold the tensors that its entry ``groups`` names."""
    blob = await asyncio.to_thread(Blob.of, [content], client.warn)
    del content  # the blob has a copy, and the upload takes long
    await write_blobs(client, f"{CONSTANTS}/{site}", f"{CONSTANT_PARTS}/{site}", [blob, *groups])


async def sites_with_constants(client: Client) -> list[str]:
    """List the sites that have stored the constants. A folder also lists files that are still being written."""
    return list(filter(SITE.fullmatch, await client.names(CONSTANTS)))


async def read_constants(client: Client, names: Collection[str] | None = None) -> Any:
    """Return what :func:`write_constants` has written; ``None`` if no site has completed that.

    Its entry ``first`` has the tensors of the groups: all, or those with these ``names``.
    """
    for site in await sites_with_constants(client):
        with suppress(DamagedError):  # another site may have stored them whole
            index = f"{CONSTANTS}/{site}"
            constants = await read_dictionaries(client, index, only=[0])
            numbers = {name: number for number, group in enumerate(constants.get("groups", ()), 1) for name in group}
            wanted = [name for name in numbers if names is None or name in names]
            tensors = await read_dictionaries(client, index, only={numbers[name] for name in wanted})
            return constants | {"first": {name: tensors[name] for name in wanted}}
    return None


async def read_dictionaries(client: Client, index: str, **which: Any) -> dict[str, Any]:
    """Return the union of the dictionaries in the blobs that :func:`download` selects by ``which``."""
    found: dict[str, Any] = {}
    async with downloaded(client, index, **which) as files:
        for file in filter(None, files):
            file.seek(0)
            found |= await asyncio.to_thread(trees.unpack, file.read())
            file.close()
    return found


async def complete(client: Client, start: int) -> list[tuple[int, str]]:
    """List the snapshots as steps and sites, the newest first. At the run's start only the one in the first record counts."""
    named = [(step_of(name), name.partition("/")[2]) for name in await client.names("snapshots")]
    found = [(step, site) for step, site in named if step is not None and SITE.fullmatch(site)]
    if any(step == start for step, _ in found):
        first = await read_record(client, start, expected=True)
        found = [(step, site) for step, site in found if step != start or (first and site == first.snapshot)]
    return sorted(found, reverse=True)


async def exists_from(client: Client, start: int, step: int) -> bool:
    """Return whether the run that began at ``start`` has a snapshot of ``step`` or a later one."""
    return any(found >= step for found, _ in await complete(client, start))


async def sweep(client: Client, start: int, layout: Layout, merges: list[Record]) -> None:
    """Delete everything but the two newest snapshots, what replaying from the older one reads, and the records.

    Records stay for ever: a site that wakes up would create a deleted one again, and fork the run.
    A host also keeps some earlier snapshots.

    Args:
        client: Store client of this site.
        start: The step of the run's first record.
        layout: Layout of the model.
        merges: The records that have brought the model of a returning site. Each is removed when its model is deleted.
    """
    steps = sorted({step for step, _ in await complete(client, start)})
    if len(steps) < 2:
        return
    older = steps[-2]
    # Rounds after the snapshot may count late offers from before it.
    late = older + 1 - layout.period
    if layout.fitted:
        record = await read_record(client, older, expected=True)
        if record is None:
            return
        earlier = layout.setting_after(record).earlier
        late = min(earlier[slot] for slot in layout.slots)
    # An index is deleted before the parts that it names, and an offer before its pieces.
    first_kept = {"snapshots": older, "parts": older, "means": older + 1, "offers": late, "data": late}
    spared = await kept.spared(client, start, older)
    for kind, first in first_kept.items():
        names = await client.names(kind)
        old = {step for step in steps_in(names) if step < first}
        if kind in ("snapshots", "parts"):
            old -= spared
        await client.delete([f"{kind}/{name}" for name in names if step_of(name) in old])
    await _sweep_returns(client, older, merges)


async def _sweep_returns(client: Client, older: int, merges: list[Record]) -> None:
    """Delete the models of returning sites that were merged or given up before the snapshot of step ``older``."""
    merged = _models_in(merges)
    merges[:] = [record for record in merges if record.step > older]
    needed = _models_in(merges)
    parts = await client.names(ALONE_PARTS)
    if not parts:
        return
    record = await read_record(client, older, expected=True)
    # A site that took part in that round had no return in flight.
    back = set() if record is None else {offer.number for offer in record.on_time.values() if offer.weight}
    for kind, names in ((ALONE, await client.names(ALONE)), (ALONE_PARTS, parts)):
        old = []
        for name in names:
            step = step_of(name)
            site = name.partition("/")[2].partition("/")[0]
            if step is None or not SITE.fullmatch(site) or (site, step) in needed:
                continue
            if (site, step) in merged or (step < older and number_of(site) in back):
                old.append(f"{kind}/{name}")
        await client.delete(old)


def _models_in(merges: Iterable[Record]) -> set[tuple[str, int]]:
    return {(term.site, term.model) for record in merges for term in differences.terms(record.merged)}
