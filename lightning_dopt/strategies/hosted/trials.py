"""The trials of Lightning's learning rate finder. They stay on their machine, and all machines take one result."""

from __future__ import annotations

import hashlib
import json
import math

from lightning_dopt.lightning import Trainer
from lightning_dopt.processes import launcher
from lightning_dopt.sites import joining
from lightning_dopt.sites.joining import RunEntry
from lightning_dopt.strategies.machine import script

Curve = dict[str, list[float]]
"""The learning rates and the losses of a search."""


def is_curve(value: object) -> bool:
    """Return whether this is the result that the finder broadcasts to all ranks."""
    return isinstance(value, dict) and value.keys() == {"lr", "loss"}


async def shared_curve(entry: RunEntry, trainer: Trainer, own: Curve) -> Curve:
    """Return the result of the machine that has finished this search first. Late and restarted machines get it too."""
    # An edited script must not get the result of an earlier search.
    first_rates = [f"{rate:.4g}" for rate in own["lr"][:2]]
    search = json.dumps([first_rates, script.of_module(trainer.lightning_module)], sort_keys=True)
    key = f"trials/{launcher.count_trial()}-{hashlib.sha256(search.encode()).hexdigest()[:16]}"
    client = entry.client
    content = None
    if entry.decides:
        content = await entry.decide(key, json.dumps(own, default=float).encode())
    while content is None:
        content = await joining.polled(client, lambda: client.read_whole(key), "the closer's learning rate", math.inf)
    return dict(json.loads(content))
