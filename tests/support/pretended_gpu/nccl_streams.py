"""The streams of the mock's NCCL, and a record of its launches.

Each group has a stream of its own, which first waits for the caller's. ``Work.wait`` holds back only the stream that is current
then. So ``races()`` finds a result that another stream reads, and a message that is overwritten in flight.

Within :func:`over_link`, each launch between servers occupies its group's stream for as long as that link would need. So the
operations of a group run one after the other, and the host waits for none of them.
"""

from __future__ import annotations

import contextlib
import dataclasses
import weakref

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from tests.support.launch_order import Operation
from tests.support.pretended_gpu import streams
from tests.support.pretended_gpu.nccl import is_nccl

METHODS = """
allreduce allreduce_coalesced broadcast reduce gather scatter send recv alltoall_base all_to_all_single
allgather _allgather_base all_gather_single allgather_into_tensor_coalesced all_gather_single_coalesced
reduce_scatter _reduce_scatter_base reduce_scatter_single reduce_scatter_tensor_coalesced reduce_scatter_single_coalesced
"""
"""Those of ``ProcessGroup`` in any version of torch. The first argument of each takes the result."""
_streams = weakref.WeakKeyDictionary()
_records = []
_wires = []


@dataclasses.dataclass
class Wire:
    """The link of each device to those of other servers."""

    bytes_per_second: float
    one_way: float
    devices: int
    latencies: int = 0
    """How many have been paid so far."""
    is_batch_paid: bool | None = None
    """Within a batch of messages, whether one of them has paid the latency for all."""

    def seconds(self, name, ranks, tensors):
        """Return the duration of a message, or of a collective in a ring of the servers."""
        servers = len({rank // self.devices for rank in ranks})
        nbytes = tensors[-1].nbytes
        hops = servers - 1
        if name == "allreduce":
            hops, nbytes = 2 * hops, nbytes / servers
        elif name == "recv":
            nbytes = 0
        latencies = 0 if self.is_batch_paid else hops
        if hops and self.is_batch_paid is not None:
            self.is_batch_paid = True
        self.latencies += latencies
        return latencies * self.one_way + hops * nbytes / self.bytes_per_second


@contextlib.contextmanager
def over_link(bytes_per_second, one_way, devices=1):
    """Within the block, let NCCL take time between servers of so many devices. Give the :class:`Wire`."""
    _wires.append(Wire(bytes_per_second, one_way, devices))
    try:
        yield _wires[-1]
    finally:
        _wires.pop()


@contextlib.contextmanager
def recorded():
    """Give a list of this rank's launches within the block, for :func:`tests.support.launch_order.deadlock`."""
    _records.append([])
    try:
        yield _records[-1]
    finally:
        _records.pop()


def _record(operations):
    if _records and operations:
        _records[-1].append(operations)


class _Work:
    """An operation in flight. As in torch, its tensors cannot be freed before the first wait."""

    def __init__(self, work, end, tensors):
        self._work = work
        self._end = end
        self._tensors = tensors

    def wait(self, *args, **kwargs):
        result = self._work.wait(*args, **kwargs)
        self._end.wait()
        self._tensors = ()
        return result

    def is_completed(self):
        return self._end.query() if _wires else self._work.is_completed()

    def __getattr__(self, name):
        return getattr(self._work, name)


def _tensors_in(arguments):
    return [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, torch.Tensor)]


def _only_reads(name, group, arguments):
    if name == "broadcast":
        return group.rank() == getattr(arguments[1], "rootRank", arguments[1])
    return name == "send"


def _operation(name, group, arguments):
    ranks = dist.get_process_group_ranks(group)
    if name == "send":
        return Operation("message", group.group_name, (dist.get_rank(), ranks[arguments[1]]))
    if name == "recv":
        return Operation("message", group.group_name, (ranks[arguments[1]], dist.get_rank()))
    return Operation(name, group.group_name, tuple(ranks))


def _on_stream(name, method):
    def launch(group, *arguments, **options):
        work = method(group, *arguments, **options)
        tensors = _tensors_in(arguments)
        if all(tensor.is_cpu for tensor in tensors) or not is_nccl(group):
            return work
        operation = _operation(name, group, arguments)
        _record([operation])
        if group not in _streams:
            _streams[group] = streams.Stream()
        stream = _streams[group]
        stream.wait_stream(streams.current_stream())
        results = 0 if _only_reads(name, group, arguments) else len(_tensors_in(arguments[0]))
        with streams.StreamContext(stream):
            for position, tensor in enumerate(tensors):
                torch.ops.far.use(tensor.detach(), position < results)
            for wire in _wires:
                torch.ops.far.launch(wire.seconds(name, operation.ranks, tensors))
        return _Work(work, stream.record_event(), tensors)

    return launch


def _in_one_launch(start):
    def launch(operations):
        for wire in _wires:
            wire.is_batch_paid = False
        with recorded() as launches:
            works = start(operations)
        for wire in _wires:
            wire.is_batch_paid = None
        _record([operation for each in launches for operation in each])
        return works

    return launch


def _recorded_barrier(group, *arguments, barrier=dist.ProcessGroup.barrier, **options):
    if is_nccl(group):
        _record([_operation("barrier", group, arguments)])
    return barrier(group, *arguments, **options)


def install():
    for name in METHODS.split():
        if hasattr(dist.ProcessGroup, name):
            setattr(dist.ProcessGroup, name, _on_stream(name, getattr(dist.ProcessGroup, name)))
    dist.ProcessGroup.barrier = _recorded_barrier
    dist.batch_isend_irecv = _in_one_launch(dist.batch_isend_irecv)
