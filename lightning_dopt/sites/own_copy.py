"""A machine's own copy of the run's model, in the folder of ``dopt join``. It outlives the host.

The copy is a run of its own in ``own/<creator of the run>``, with one snapshot and one record. So ``dopt export`` reads it like
any run, and ``dopt host`` starts a new run from it. A model that the run drops gets such a copy in ``dropped/``.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import Client, DamagedError, now
from lightning_dopt_command.store.log import Record, at, parse_record, step_of, to_json
from lightning_dopt_command.store.stores import FolderStore

from . import added, snapshots, states
from .alone import Apart
from .anchors import Anchor
from .fragments import LARGEST, FlatFragment
from .joining import ENTRY, RunEntry
from .layout import Layout
from .pretrained import Lookup, nothing
from .snapshots import Blob
from .tasks import Tasks

EVERY = 60.0
"""Fewest seconds between two copies during training."""
COST = 0.02
"""Largest part of the time that they may take."""
_APART, _HEAD = "apart", "head"
_TIMEOUT = 10.0  # a local disk that fails does not recover


@dataclass
class Saved:
    """The newest state in a copy."""

    client: Client
    model: dict[str, Any]
    """The description of the run's model."""
    record: Record
    apart: Apart | None
    """``None`` unless the machine was training alone."""
    head: Record | None
    """The last record of the run that the machine had applied; ``None`` if the copy does not say."""
    is_damaged: bool = False

    async def load(self, anchors: dict[FlatFragment, Anchor], layout: Layout | None = None) -> bool:
        """Give anchors the saved state, and remove those that it lacks. A ``layout`` gets its fragments.

        Returns:
            ``False`` if the state is damaged. The anchors are as they were then.
        """
        if self.is_damaged:
            return False
        index = at("snapshots", self.record.step, self.record.snapshot)
        try:
            async with snapshots.downloaded(self.client, index) as files:
                if layout is not None:
                    added.match_snapshot(layout, anchors, files)
                for fragment in list(anchors)[len(files) :]:
                    del anchors[fragment]
                await snapshots.restore(anchors.values(), files[: len(anchors)], nothing)
        except DamagedError as error:
            self.is_damaged = True
            _pass_over(self.client, error)
        return not self.is_damaged


def _client(entry: RunEntry, folder: Path) -> Client:
    return Client(FolderStore(folder), _TIMEOUT, entry.client.warn)


def _pass_over(client: Client, error: DamagedError) -> None:
    client.warn(f"cannot use its own copy of the model: {error}")


async def saved_in(entry: RunEntry, folder: Path) -> Saved | None:
    """Return the newest state in the copy of one run; ``None`` if it has none, or if that is damaged.

    Raises:
        ValueError: the copy is sealed with another secret.
    """
    client = _client(entry, folder)
    try:
        # The first read reports damage at once, while opening would wait for it to pass.
        if await client.read(log.RUN) is None or await log.open_run(client, entry.options.secret) is None:
            return None
        steps = log.steps_in(await client.names("rounds"))
        if steps:
            return await _saved_at(client, steps[-1])
    except DamagedError as error:
        _pass_over(client, error)
    return None


async def _saved_at(client: Client, step: int) -> Saved:
    record = parse_record(await snapshots.needed(client, at("rounds", step)))
    saved = Saved(client, json.loads(await snapshots.needed(client, log.MODEL)), record, None, None)
    if apart := await client.read(at(_APART, step, record.snapshot)):
        saved.apart = Apart(**json.loads(apart))
    if head := await client.read(at(_HEAD, step, record.snapshot)):
        saved.head = replace(parse_record(head), digest=record.parent)
    return saved


async def of_run(entry: RunEntry, run: str) -> Saved | None:
    """Return the state that this machine has saved last of the run with this creator."""
    if entry.options.folder is None:
        return None
    return await saved_in(entry, entry.options.folder / "own" / run)


async def newest(entry: RunEntry) -> Saved | None:
    """Return the state that this machine has saved last, of whichever run."""
    assert entry.options.folder is not None
    records = sorted(entry.options.folder.glob("own/*/rounds/[0-9]*"), key=lambda path: path.stat().st_mtime)
    if not records:
        return None
    return await saved_in(entry, records[-1].parents[1])


def folder_for_dropped(entry: RunEntry, step: int) -> Path | None:
    """Return a new folder for a model that the run drops, and name it to the user; ``None`` without a launcher."""
    if entry.options.folder is None:
        return None
    folder = entry.options.folder / "dropped" / f"step-{step}-{secrets.token_hex(2)}"
    entry.client.warn(f"keeps the dropped model; `dopt export {folder}` reads it")
    return folder


class OwnCopy:
    """Keeps the copy up to date. A disk that fails costs a warning, not the run.

    Args:
        entry: This site's entry, with the folder of its launcher.
        folder: The folder of the copy.
        tasks: Background tasks of this site.
    """

    def __init__(self, entry: RunEntry, folder: Path, tasks: Tasks) -> None:
        self.entry = entry
        self.tasks = tasks
        self.folder = folder
        self._client = _client(entry, self.folder)
        self._client.envelope = entry.client.envelope
        self._due = now()
        self._writing: asyncio.Future[None] | None = None

    @property
    def is_due(self) -> bool:
        """Whether it is time for the next copy during training."""
        return now() >= self._due and (self._writing is None or self._writing.done())

    async def describe_run(self, own: Lookup = nothing) -> None:
        """Copy what never changes. The constants appear a little after the run's start; ``own`` may have their tensors."""
        entry = self.entry
        await self._copy([log.RUN, log.MODEL])
        machine = {"name": entry.options.name, "number": entry.number, "founder": entry.founder}
        with self._warning():
            await self._client.write(ENTRY, to_json(machine))
        client = self.entry.client
        pause = 0.5
        while not (sites := await snapshots.sites_with_constants(client)):
            await client.store.changed(pause)
            pause = min(2 * pause, 60.0)
        folder = f"{log.CONSTANT_PARTS}/{sites[0]}"
        if own is not nothing and not (self.folder / log.CONSTANTS / sites[0]).exists():
            with self._warning():
                await self._write_own_constants(sites[0], own)
        parts = [f"{folder}/{name}" for name in await client.names(folder)]
        # The index comes last, since it says that the parts exist.
        await self._copy([*parts, f"{log.CONSTANTS}/{sites[0]}"])

    async def _write_own_constants(self, site: str, own: Lookup) -> None:
        """Write the parts of the constants that this machine has itself, so that no frozen base is downloaded."""
        client = self.entry.client
        index = json.loads(await snapshots.needed(client, f"{log.CONSTANTS}/{site}"))
        if len(index["parts"]) == 1:
            return
        constants = await snapshots.read_constants(client, names=()) or {}
        for number, names in enumerate(constants.get("groups", ()), 1):
            tensors = {name: tensor for name in names if (tensor := own(name)) is not None}
            blob = await states.blob_of(self._client, tensors)
            with blob.file as file:
                # Training continues meanwhile, so the bytes are hashed after they have been copied.
                file.seek(0)
                digest = await asyncio.to_thread(snapshots.digest_of, iter(partial(file.read, LARGEST), b""))
                if [digest] != index["sha256"][number : number + 1]:
                    continue
                file.seek(0)
                for part in range(index["parts"][number]):
                    await self._client.write(f"{log.CONSTANT_PARTS}/{site}/{number}.{part}", file.read(LARGEST))

    async def _has_whole(self, key: str) -> bool:
        # The description of the run is never sealed.
        client = _client(self.entry, self.folder) if key == log.RUN else self._client
        with suppress(OSError):
            return await client.read(key) is not None
        return False

    async def _copy(self, keys: Iterable[str]) -> None:
        for key in keys:
            if await self._has_whole(key):
                continue
            data = await self.entry.client.read_as_stored(key)
            if data is None:
                continue
            with self._warning():
                await self._client.store.put(key, data)
                continue
            return  # a later object may say that this one exists

    async def save(self, anchors: Iterable[Anchor], record: Record, apart: Apart | None, head: Record) -> None:
        """Take the state of the anchors, and write it in the background with the ``record`` of the copy."""
        await self.wait()
        began = now()
        blobs = await snapshots.blobs_of(anchors, self._client.warn)
        notes = {_HEAD: head.encode()}
        # The counts are copied now, since later rounds change them during the write.
        if apart is not None:
            notes[_APART] = to_json(asdict(apart))
        self._writing = self.tasks.spawn(self._write(blobs, record, notes, began))

    async def save_state(self, step: int, name: str, tensors: Mapping[str, Tensor]) -> None:
        """Write tensors without anchors, if there are any; see :mod:`.states`."""
        if not tensors:
            return
        site = f"{self.entry.number}-{secrets.token_hex(4)}"
        with self._warning():
            await states.write(self._client, step, site, name, await states.blob_of(self._client, tensors))

    async def keep(self, key: str, content: bytes) -> None:
        """Write a small object, such as a reading."""
        await self._client.write(key, content)

    async def wait(self) -> None:
        """Wait until the last state is on the disk."""
        if self._writing is not None:
            await asyncio.shield(self._writing)

    async def _write(self, blobs: list[Blob], record: Record, notes: Mapping[str, bytes], began: float) -> None:
        client = self._client
        step = record.step
        # With a new name, an earlier state of the same step stays whole until the record names this one.
        site = f"{self.entry.number}-{secrets.token_hex(4)}"
        with self._warning():
            await snapshots.write(client, step, site, blobs)
            for kind, content in notes.items():
                await client.write(at(kind, step, site), content)
            await client.write(at("rounds", step), replace(record, snapshot=site).encode())
            for kind in ("rounds", "snapshots", "parts", _APART, _HEAD):
                names = await client.names(kind)
                old = [name for name in names if step_of(name) != step or (kind != "rounds" and site not in name)]
                await client.delete([f"{kind}/{name}" for name in old])
        self._due = now() + max(EVERY, (now() - began) / COST)

    @contextmanager
    def _warning(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._client.warn(f"cannot keep its own copy of the model in {self.folder}: {error}")
