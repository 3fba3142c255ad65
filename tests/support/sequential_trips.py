"""Counts the round trips that a machine waits for one after the other, from the call of ``fit`` on, without a clock.

The store is reached through a relay on loopback, which also sees the requests of torch and gloo. Gloo's own connections
cannot be relayed, so its operations are counted where they are awaited, by the hops of their algorithms.
"""

import math
import os
import socket
import sys
import threading
import traceback
from contextlib import suppress

import torch.distributed as dist

from lightning_dopt.comm.travel import Travel
from lightning_dopt.processes import rendezvous
from lightning_dopt.processes.watch import Watch
from tests.support.clock import until

_HOPS = {
    "send": lambda size: 1,
    "recv": lambda size: 1,
    "alltoall": lambda size: 1,
    "barrier": lambda size: math.ceil(math.log2(size)),
    "broadcast": lambda size: math.ceil(math.log2(size)),
    "allgather": lambda size: size - 1,
    "allreduce": lambda size: 2 * (size - 1),
}
"""Each takes a round trip, since gloo sends only when the receiver has said that it is ready."""


class SequentialTrips:
    """Makes this process a machine of its own that is not connected yet, and patches torch for the rest of the process."""

    def __init__(self, rank, size, port):
        self.causes = []
        """The place in the code of each round trip."""
        self._thread = threading.get_ident()
        self._open = {}
        self.counts_store = True
        """Whether requests to the store count. During training only threads send them, for which no step waits."""
        dist.barrier()
        dist.destroy_process_group()
        own_port = port if rank == 0 else self._relay(port)
        os.environ.update(RANK=str(rank), NODE_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_RANK="0")
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(own_port), GLOO_SOCKET_IFNAME="lo")
        # The ranks then check their ports and send heartbeats, as between real machines.
        rendezvous.gloo_interface.resolve = lambda name: "127.0.0.1"
        reaches = rendezvous._reaches
        rendezvous._reaches = lambda endpoint: self._connect(reaches, endpoint, own_port, port)
        # This thread asks the store by the clock, and training does not wait for it.
        Watch._loop = lambda watch: None
        Travel.watch = lambda _, works, on_host: list(works)
        for name in dir(dist.ProcessGroup):
            for kind, hops in _HOPS.items():
                if name.replace("_", "").startswith(kind):
                    setattr(dist.ProcessGroup, name, self._starting(hops, getattr(dist.ProcessGroup, name)))
        dist.Work.wait = self._waiting(dist.Work.wait)

    def forget(self):
        """Begin to count again. What is in flight has had a step to travel."""
        self.causes = []
        self._open.clear()

    def _count(self, kind, trips=1):
        frame = sys._current_frames()[self._thread]
        ours = [each for each in traceback.extract_stack(frame) if "site-packages/torch/" not in each.filename]
        names = [each.name for each in ours if each.filename != __file__]
        self.causes += [f"{kind}: {' > '.join(names[-7:])}"] * trips

    def _connect(self, reaches, endpoint, relayed, port):
        if endpoint[1] == relayed:
            # The tries before rank 0 listens depend on the load.
            until(lambda: reaches(("127.0.0.1", port)))
        self._count("connection")
        return endpoint[1] == relayed or reaches(endpoint)

    def _starting(self, hops, start):
        def call(group, *arguments, **options):
            work = start(group, *arguments, **options)
            self._open[id(work)] = (work, len(self.causes), hops(group.size()))
            return work

        return call

    def _waiting(self, wait):
        def call(work, *arguments, **options):
            if id(work) in self._open:
                # It has travelled during the round trips since its start.
                _, started, hops = self._open.pop(id(work))
                self._count("gloo", started + hops - len(self.causes))
            return wait(work, *arguments, **options)

        return call

    def _relay(self, port):
        server = socket.create_server(("127.0.0.1", 0))

        def accept():
            while True:
                near, _ = server.accept()
                self._count("connection")
                far = socket.create_connection(("127.0.0.1", port))
                asked = threading.Event()
                threading.Thread(target=self._forward, args=(near, far, asked, True), daemon=True).start()
                threading.Thread(target=self._forward, args=(far, near, asked, False), daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        return server.getsockname()[1]

    def _forward(self, source, target, asked, is_request):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            while data := source.recv(2**16):
                if is_request:
                    asked.set()
                elif asked.is_set():
                    asked.clear()
                    self._count("store", self.counts_store)
                target.sendall(data)
