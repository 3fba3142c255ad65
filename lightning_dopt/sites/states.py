"""The stored states of a run: the present values of the tensors that change, but that no round averages."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_dopt_command.store import kept
from lightning_dopt_command.store.client import Client, DamagedError
from lightning_dopt_command.store.log import SITE, STATE_PARTS, STATES, at, step_of, steps_in

from . import snapshots, trees
from .snapshots import Blob

FINAL_BATCH = "final-batch"
"""The name of the state for the last validation of a run. Earlier ones have the name of their site."""
LAST = "last"
"""The name of the state at the end of a run, unless it is still that of :data:`FINAL_BATCH`."""
RESULT = "result"
"""The name of the weights that hooks have written after the last round, such as an average over time."""
EPOCH = ".epoch"
"""The entry of a state with the epoch in which it was read. No tensor of a module has such a name."""
TRIES = 3
"""Downloads of the newest state: newer ones may replace it meanwhile."""
UNSTEPPED = "unstepped:"
"""Precedes the name of a weight that has an anchor, although the script sets it and no optimizer steps it."""


def unstepped_in(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the weights of a state that take the place of their anchors, by their own names."""
    return {name.removeprefix(UNSTEPPED): values for name, values in tensors.items() if name.startswith(UNSTEPPED)}


class State(NamedTuple):
    """Tensors by name, and the step of the last record before they were read."""

    step: int
    tensors: dict[str, Tensor]
    epoch: int | None = None
    """The epoch in which they were read, if that is known."""


async def blob_of(client: Client, tensors: Mapping[str, Tensor], epoch: int | None = None) -> Blob:
    """Return a copy of tensors for :func:`write`."""
    if epoch is not None:
        tensors = {**tensors, EPOCH: torch.tensor(epoch, device="cpu")}
    return await asyncio.to_thread(lambda: Blob.of(trees.chunks(dict(tensors)), client.warn))


async def write(client: Client, step: int, site: str, name: str, blob: Blob, alone: bool = True) -> None:
    """Write a state, and delete old ones that no snapshot needs. Unless ``alone``, the first writer of a name wins."""
    await snapshots.write_blobs(client, at(STATES, step, name), at(STATE_PARTS, step, site, name), [blob], alone=alone)
    steps = steps_in(await client.names(STATES))
    if len(steps) <= 2:
        return
    spared = await kept.spared_states(client, steps)
    # An index is deleted before the parts that it names.
    for kind in (STATES, STATE_PARTS):
        keys = await client.names(kind)
        old = {found for found in steps_in(keys) if found < steps[-2]} - spared
        await client.delete([f"{kind}/{key}" for key in keys if step_of(key) in old])


async def exists(client: Client, step: int, name: str) -> bool:
    """Return whether a state is complete."""
    return await client.read_whole(at(STATES, step, name)) is not None


async def read(client: Client, step: int, name: str, known: Sequence[str] = ()) -> dict[str, Tensor]:
    """Return the tensors of a state; none if its hash is the ``known`` one.

    Raises:
        DamagedError: the state is missing or damaged.
    """
    return await snapshots.read_dictionaries(client, at(STATES, step, name), known=known)


async def newest(client: Client, until: float = math.inf) -> State:
    """Return the newest state up to a step, which is empty if no such tensor has changed yet.

    Raises:
        DamagedError: it is damaged.
    """
    for _ in range(TRIES - 1):
        with suppress(DamagedError):
            return await _newest(client, until)
    return await _newest(client, until)


async def _newest(client: Client, until: float) -> State:
    # The names of one step sort in the order in which they are written.
    for key in reversed(await client.names(STATES)):
        step = step_of(key)
        name = key.partition("/")[2]
        if step is not None and step <= until and (name in (FINAL_BATCH, LAST) or SITE.fullmatch(name)):
            tensors = await read(client, step, name)
            epoch = tensors.pop(EPOCH, None)
            return State(step, tensors, None if epoch is None else int(epoch))
    return State(0, {})


async def result_at(client: Client, step: int) -> dict[str, Tensor]:
    """Return the weights that hooks have written after the record of a step, if a run has ended with that."""
    if not await exists(client, step, RESULT):
        return {}
    return await read(client, step, RESULT)
