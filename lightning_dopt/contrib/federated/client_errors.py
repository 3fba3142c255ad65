"""Client errors of FedCE: the error, on each client's data, of a model averaged without that client.

They are needed for a plan with :class:`~lightning_dopt.combine.Contribution` and ``errors``. After each round, every rank
measures the error on its own data of the model that the round would have given without it: ``(x - w_i x_i) / (1 - w_i)`` for
the result ``x`` and its own ``x_i``. The next round sends this error. ``callbacks.ClientErrors`` does this in a Trainer; in a
custom loop use::

    if client_errors.due(engine):
        with client_errors.without_own(engine):
            error = ...
        client_errors.report(engine, error)
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from lightning_dopt.combine import Contribution
from lightning_dopt.engine import Engine
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan


def counted(plan: Plan) -> bool:
    """Whether this plan needs client errors."""
    return any(isinstance(sync.combine, Contribution) and sync.combine.errors != "none" for sync in plan)


def due(engine: Engine) -> bool:
    """Whether a round has ended and its error has not been measured yet."""
    return any(int(state["rounds"]) and bool(state["error"].isnan()) for _, state in _lanes(engine))


@contextmanager
def without_own(engine: Engine) -> Iterator[None]:
    """Context manager that sets the parameters to the result of the last round without this rank; use it right after the round."""
    with engine.flat.gathered():
        saved = [(runner.lane.live, runner.lane.live.clone()) for runner, _ in _lanes(engine)]
    try:
        with torch.no_grad(), engine.flat.gathered():
            for runner, state in _lanes(engine):
                runner.lane.live.add_(state["away"].to(runner.lane.live.dtype))
        yield
    finally:
        with engine.flat.gathered():
            for live, before in saved:
                live.copy_(before)


def report(engine: Engine, error: float) -> None:
    """Set the error of this client, which is sent in the next round.

    Raises:
        ValueError: ``error`` is negative or not finite.
    """
    if not math.isfinite(error) or error < 0:
        raise RefusalError(f"report(error={error}): must be a finite number of at least 0")
    for _, state in _lanes(engine):
        state["error"].fill_(error)


def _lanes(engine: Engine) -> list[tuple[LaneRunner, dict[str, Tensor]]]:
    chosen = [r for r in engine.runners if isinstance(r.sync.combine, Contribution) and r.sync.combine.errors != "none"]
    return [(lane, lane.channel.state.combine) for runner in chosen for lane in runner.lanes]
