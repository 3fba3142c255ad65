"""The earlier models of a hosted run: snapshots that are not deleted, at distances that grow with their age."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.log import SITE, STATE_PARTS, Record, read_record, step_of, steps_in

BUDGET = "kept-bytes"
"""The object in which ``dopt host`` states the bytes that the earlier models of a run may take."""
STEP_HELP = "take the newest stored model of a hosted run up to this step; `dopt status` lists them"
REWOUND_TO = "rewound_to"
"""The entry of ``model.json`` with the step to which the run was last taken back."""
MOST = 10
"""Earlier models, besides the two newest snapshots."""
RECENT = 0.005
"""Within this share of the run's length, models count as equally old. Otherwise the last minutes would get half of all."""


def thinned(steps: Sequence[int], count: int, start: int, present: int) -> list[int]:
    """Return ``count`` of the steps, so that their ages grow by about the same factor from one to the next."""
    if not count:
        return []
    steps = list(steps)
    length = present - start
    # The oldest model is dropped as it nears this age. A single one should not stay at the run's beginning.
    horizon = length * min(count / 2, 1.5)
    while len(steps) > count:
        ages = [age + RECENT * length for age in (horizon, *(present - step for step in steps), 0)]
        gaps = [before / after for before, after in zip(ages, ages[2:], strict=False)]
        del steps[gaps.index(min(gaps))]
    return steps


async def budget(client: Client) -> float:
    """Return the bytes for earlier models. A bucket keeps none, since its owner pays for each byte."""
    if not client.store.pushes:
        return 0.0
    stated = await client.read_as_stored(BUDGET)
    if stated is None or not stated.isdigit():
        return math.inf
    return int(stated)


async def spared(client: Client, start: int, older: int) -> set[int]:
    """Return the steps before ``older`` with snapshots that stay, in a run that began at ``start``."""
    room = await budget(client)
    if not room:
        return set()
    steps = [step for step in await _snapshots(client) if start < step < older]
    parts = await _bytes_by_step(client, "parts")
    state = max((await _bytes_by_step(client, STATE_PARTS)).values(), default=0)
    steps = thinned(steps, MOST, start, older)
    while sum(parts[step] + state for step in steps) > room:
        steps = thinned(steps, len(steps) - 1, start, older)
    return set(steps)


async def spared_states(client: Client, states: Sequence[int]) -> set[int]:
    """Return the steps of the ``states`` that belong to a snapshot, also to one that is still being uploaded."""
    if not client.store.pushes:
        return set()
    snapshots = [step for step in steps_in(await client.names("parts")) if step >= min(states)]
    return {max(state for state in states if state <= step) for step in snapshots}


async def models(client: Client) -> list[Record]:
    """Return the record of each stored model, oldest first. Users know a model by the step that it has ``reached``."""
    records = [await read_record(client, step) for step in await _snapshots(client)]
    return [record for record in records if record is not None]


async def model_at(client: Client, step: int) -> Record:
    """Return the record of the newest stored model that is not later than a step.

    Raises:
        ValueError: there is none.
    """
    stored = await models(client)
    earlier = [record for record in stored if record.reached <= step]
    if not earlier:
        steps = ", ".join(str(record.reached) for record in stored) or "none yet"
        raise RefusalError(f"--step {step}: the run has no model of this step or before; its stored steps: {steps}")
    return earlier[-1]


async def _snapshots(client: Client) -> list[int]:
    return steps_in(name for name in await client.names("snapshots") if SITE.fullmatch(name.partition("/")[2]))


async def _bytes_by_step(client: Client, folder: str) -> Counter[int | None]:
    found: Counter[int | None] = Counter()
    for key, length in (await client.lengths(folder)).items():
        found[step_of(key.partition("/")[2])] += length
    return found
