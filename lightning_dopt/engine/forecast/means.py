"""The means of all replicas that validations, checkpoints and the end of training need.

A real run compares digests of the weights. A forecast has none, so it follows the plan, and counts a mean where that leaves doubt.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.link import Link
from lightning_dopt.engine import Engine
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.shared_model import compressed_bytes
from lightning_dopt.engine.sync_runner import of_parameters
from lightning_dopt.plan import Plan
from lightning_dopt.sync.apply import Blocking


def differing(engine: Engine, rounds_before: Mapping[str, int]) -> set[str]:
    """Return the parameters that may differ between replicas now.

    A parameter is equal if it has had the mean gradient in every step, or has just been replaced by its mean.

    Args:
        engine: The engine, after a step or after the end of training.
        rounds_before: The rounds of each sync before the last step.
    """
    n = engine.world.size
    if n == 1:
        return set()
    names = set(engine.parameters)
    for runner in engine.all_runners:
        sync = runner.sync
        in_every_step = sync.what.slot == "gradients" and runner.rounds >= engine.step
        just_sent = sync.what.slot == "parameters" and runner.rounds > rounds_before[runner.label]
        just_replaced = just_sent and sync.apply == Blocking()
        has_common_result = sync.topology.is_mean(n) or sync.topology.one_result
        if has_common_result and (in_every_step or just_replaced):
            names.difference_update(selected(sync, engine.parameters))
    return names


def changed_at_end(engine: Engine) -> set[str]:
    """Return the parameters that the end of training will change, by pending messages or a last sync."""
    names: set[str] = set()
    for runner in of_parameters(engine.runners):
        if runner.sync.when.at_end or any(lane.flights for lane in runner.lanes):
            names.update(selected(runner.sync, engine.parameters))
    return names


def closed(engine: Engine) -> set[str]:
    """Return the parameters that a last round makes equal on all ranks."""
    if not engine.plan.last_round:
        return set()
    syncs = [sync for sync in engine.plan if sync.what.slot == "parameters"]
    return {name for sync in syncs for name in selected(sync, engine.parameters)}


def site_size(plan: Plan) -> int:
    """Return the ranks of a site; 1 without sites."""
    return max((sync.topology.site_size or 1 for sync in plan), default=1)


class Means:
    """Adds up the bytes per rank and the time of means, over the slowest of some links.

    With ``crossing``, only the bytes between sites count.
    """

    def __init__(self, engine: Engine, links: Sequence[Link], crossing: bool = False) -> None:
        self._site = site_size(engine.plan)
        # One rank of each site is the end of a ring there.
        self._senders = self._site if crossing else 1
        self._engine = engine
        self._links = links
        self.bytes = 0
        self.crossing = 0
        """The bytes that leave one of several machines."""
        self.seconds = 0.0

    def add(self, names: Collection[str]) -> None:
        """Count one all-reduce of these parameters and the buffers, in float32 or wider."""
        if not names:
            return
        engine = self._engine
        n = self._engine.world.size
        tensors = [*(engine.parameters[name] for name in names), engine.buffers.lane.live]
        nbytes = sum(tensor.numel() * max(4, tensor.element_size()) for tensor in tensors)
        devices = engine.world.per_machine
        if 1 < devices < n:
            # Each rank sends a share over the link, between two sums within its machine.
            senders = n // devices
            self.bytes += all_reduce_bytes(nbytes // devices, senders)
            if self._senders == 1:
                self.bytes += 2 * all_reduce_bytes(nbytes, devices)
        else:
            senders = n
            self.bytes += all_reduce_bytes(nbytes, n) // self._senders
        self.crossing += all_reduce_bytes(nbytes, senders)
        self.seconds += max(link.all_reduce(nbytes, senders) for link in self._links)

    def add_compressed(self) -> None:
        """Count the compressed final mean between the sites. In two phases it sends as much as an all-reduce."""
        sites = self._engine.world.size // self._site
        count = sum(lane.numel for lane in self._engine.flat.lanes)
        nbytes = compressed_bytes(count // self._site)
        self.bytes += all_reduce_bytes(nbytes, sites)
        self.crossing += all_reduce_bytes(nbytes, sites) * self._engine.world.per_machine
        self.seconds += max(link.all_reduce(nbytes, sites) for link in self._links)
