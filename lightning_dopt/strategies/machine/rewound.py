"""Keep a machine from resuming a checkpoint with steps that ``dopt rewind`` has undone."""

from __future__ import annotations

import json
import os
from typing import Any

from lightning_dopt.sites.joining import RunEntry
from lightning_dopt_command.store.kept import REWOUND_TO
from lightning_dopt_command.store.log import MODEL


async def is_undone(entry: RunEntry, checkpoint: Any) -> bool:
    """Return whether a checkpoint is from before the run was taken back, and say so. Call it at each start, also without one."""
    if entry.options.folder is None:
        return False
    model = json.loads(await entry.source.read_whole(MODEL) or b"{}")
    if REWOUND_TO not in model:
        return False
    # The mark has the time at which this machine has learned of the rewind, by the clock that dates its checkpoints.
    mark = entry.options.folder / f"rewound-{model['creator']}"
    if not mark.exists():
        mark.parent.mkdir(parents=True, exist_ok=True)
        mark.touch()
    if not checkpoint or not os.path.exists(checkpoint) or os.path.getmtime(checkpoint) > mark.stat().st_mtime:
        return False
    entry.client.say(f"not resuming from {checkpoint}, since the run was taken back to step {model[REWOUND_TO]}")
    return True
