"""Simulate only the clients that a round has drawn, if a client keeps nothing from one round to the next."""

from __future__ import annotations

import copy

from typing_extensions import override

from lightning_dopt.combine import Mixing
from lightning_dopt.comparison.rounds import plain_length
from lightning_dopt.compress import Identity
from lightning_dopt.corrections import (
    SAM,
    ClipLocal,
    ControlVariate,
    Download,
    DualProximal,
    Proximal,
    Restart,
    Scaffold,
)
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.what import Parameters
from lightning_dopt.topology import Sample

_IGNORE_OTHERS = (Restart, Proximal, DualProximal, Scaffold, ControlVariate, Download, SAM, ClipLocal)
"""Corrections that use nothing of a client which is not drawn."""


class NeedsAllClients(BaseException):
    """A client has turned out to keep something, so that it needs a replica of its own."""


def sample_of(plan: Plan) -> Sample | None:
    """Return the topology that draws the clients, if the others have nothing to do in a round."""
    if plain_length(plan) is None:
        return None
    sample = plan.syncs[0].topology
    if type(sample) is not Sample or not sample.partial or any(sync.topology != sample for sync in plan):
        return None
    return sample if all(type(correction) in _IGNORE_OTHERS for correction in plan.corrections) else None


def check_unequal_steps(plan: Plan) -> None:
    """Refuse corrections that take a client's own number of steps for that of all."""
    for correction in plan.corrections:
        if type(correction) is Scaffold or type(correction) not in _IGNORE_OTHERS:
            raise RefusalError(
                f"compare(local_epochs=...): {correction!r} needs equal steps on all clients; use sync_every instead, "
                "or scaffold(option='mean')"
            )


def has_stateless_clients(plan: Plan, n: int) -> bool:
    """Return whether each drawn client begins with the server's model, and the plan remembers nothing else of it."""
    sample = sample_of(plan)
    if sample is None or sample.all_first or len(sample.drawn(n, 0)) < 2 or len(plan.syncs) > 1:
        return False
    (sync,) = plan.syncs
    is_plain = (sync.what, sync.codec, sync.combine, sync.apply) == (Parameters(), Identity(), Mixing(), Blocking())
    return is_plain and not sync.shapes_changes and all(type(each) in (Restart, Proximal) for each in plan.corrections)


class Drawn(Sample):
    """The mean of some replicas, of which each stands for another client in each round.

    Args:
        sample: Draws the clients, and has their weights.
        clients: Their number.
    """

    def __init__(self, sample: Sample, clients: int) -> None:
        super().__init__()
        self.sample = sample
        self.clients = clients
        self._is_even = len(set(sample.stationary(clients))) == 1

    @override
    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        return dict(enumerate(self.sample.row(self.clients, 0, step).values()))

    @override
    def period(self, n: int) -> int | None:
        return 1 if self._is_even else None

    @override
    def is_mean(self, n: int) -> bool:
        return self._is_even


def among_drawn(plan: Plan, sample: Sample, n: int) -> Plan:
    """Return the plan between the replicas of the drawn clients."""
    sample.check(n)
    plan = copy.deepcopy(plan)
    plan.syncs[0].topology = Drawn(sample, n)
    return plan
