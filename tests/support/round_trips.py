"""Records the operations of a rank that cross between machines, and how many forward passes each was given to travel."""

import os
from typing import NamedTuple

import torch.distributed as dist

from lightning_dopt.comm.travel import Travel
from lightning_dopt.lightning import _private

_OPERATIONS = ("allreduce", "allgather", "alltoall", "broadcast", "barrier", "recv")


class Wait(NamedTuple):
    kind: str
    started: int
    """The forward passes before its start."""
    hidden_by: int
    """Those between its start and its wait."""


class RoundTrips:
    """Patches torch for the rest of the process. Messages are not timed then, so rounds keep their first length."""

    def __init__(self):
        self.passes = 0
        self.waits = []
        self._open = {}
        for name in dir(dist.ProcessGroup):
            kind = name.replace("_", "")
            if kind.startswith(_OPERATIONS):
                setattr(dist.ProcessGroup, name, self._starting(kind, getattr(dist.ProcessGroup, name)))
        dist.Work.wait = self._waiting(dist.Work.wait)
        # A thread waits for timed messages at once, and training waits for that thread.
        Travel.watch = lambda _, works, on_host: list(works)

    def watch(self, network):
        self.passes = 0
        self.waits = []
        network.register_forward_hook(self._count)

    def _count(self, network, *_):
        self.passes += network.training

    def _starting(self, kind, start):
        def call(group, *arguments, **options):
            work = start(group, *arguments, **options)
            devices = int(os.environ["LOCAL_WORLD_SIZE"])
            if len({rank // devices for rank in _private.ranks_of_groups()[group]}) > 1:
                self._open[id(work)] = (work, kind, self.passes)
            return work

        return call

    def _waiting(self, wait):
        def call(work, *arguments, **options):
            if id(work) in self._open:
                _, kind, started = self._open.pop(id(work))
                self.waits.append(Wait(kind, started, self.passes - started))
            return wait(work, *arguments, **options)

        return call
