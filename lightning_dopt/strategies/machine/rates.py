"""How far a script has turned up its learning rates, so that the run can tell a warm-up from a machine that has gone wrong."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable

from torch.optim import Optimizer


def scheduled_share(optimizers: Iterable[Optimizer], without: Container[int] = ()) -> float:
    """Return the root mean square, over all weights, of the learning rate as a share of the configured one.

    Frozen weights count as 0. So do those with an ``id`` in ``without``, and those with a rate above the configured one, which no
    warm-up explains.
    """
    squares = 0.0
    count = 0
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            count += sum(parameter.numel() for parameter in group["params"])
            configured = group.get("max_lr") or group.get("initial_lr") or getattr(optimizer, "defaults", {}).get("lr")
            if not configured or group.get("lr") is None:
                continue
            share = float(group["lr"]) / float(configured)
            if share <= 1.01:  # schedulers multiply step by step, and end a little off
                trained = (each for each in group["params"] if each.requires_grad and id(each) not in without)
                squares += share**2 * sum(parameter.numel() for parameter in trained)
    return float(f"{math.sqrt(squares / max(count, 1)):.3g}")
