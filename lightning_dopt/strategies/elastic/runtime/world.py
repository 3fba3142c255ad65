"""Communication between the members of a round, which may change between rounds. Uses torchft."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import Any, Protocol
from urllib.parse import urlsplit

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.patch import default_environment
from lightning_dopt.comm import groups
from lightning_dopt.comm.process_group import ProcessGroupWorld
from lightning_dopt.comm.reminder import FIRST, Reminder
from lightning_dopt.comm.world import SyncError, World
from lightning_dopt_command import gloo_interface

from .loopback import LOOPBACK, confine
from .outages import Outages

LABEL = "members"
"""Label of messages about the members of a round, in counters and errors."""


class Members(Protocol):
    """The members of the current round, and communication between them."""

    rank: int
    size: int

    def form_quorum(self) -> bool:
        """Form the quorum of the next round. Members that are behind get the state of one that is up to date.

        Return whether the members are connected.

        Raises:
            SyncError: no quorum was formed in time.
        """

    def all_reduce(self, tensor: Tensor, op: Any) -> Any:
        """Start an all-reduce over the members, in place."""

    def all_gather(self, out: list[Tensor], tensor: Tensor) -> Any:
        """Start an all-gather over the members."""

    def commit(self, ok: bool) -> bool:
        """End the round and return whether it succeeded on all members. ``ok``: whether it did on this one."""

    def close(self) -> None:
        """Leave the run."""


class TorchftMembers:
    """Members found by torchft: one lighthouse, a manager per worker, and a gloo group that is recreated when members change.

    Creating it registers this worker with the lighthouse. From then on others may wait for it. If the worker finds no
    round after an outage, its process ends; see :class:`Outages`.

    Args:
        worker: Number of this worker, for logs.
        lighthouse: Address of the lighthouse, such as ``http://host:29510``.
        minimum: Minimum number of members for a round to succeed.
        timeout: How long to wait for others each time.
        state: Returns the state for members that are behind.
        load: Loads such a state.
        host: Name under which others reach this machine; ``None`` means its host name, or its address if that name stands
            for a loopback address.

    Raises:
        ImportError: torchft is not installed.
        SyncError: the lighthouse does not answer.
    """

    def __init__(
        self,
        worker: int,
        lighthouse: str,
        minimum: int,
        timeout: timedelta,
        state: Callable[[], Any],
        load: Callable[[Any], None],
        host: str | None = None,
    ) -> None:
        with default_environment(RUST_LOG="error"):  # read when torchft is imported; its default log is verbose
            from torchft import Manager, ProcessGroupGloo

        self.worker, self.lighthouse, self.timeout = worker, lighthouse, timeout
        address = urlsplit(lighthouse if "://" in lighthouse else f"http://{lighthouse}")
        name = _own_name(host, address.hostname or "")
        patches = ExitStack()
        port = confine(patches) if name == LOOPBACK else {"port": 0}
        self._store = dist.TCPStore(name, is_master=True, wait_for_workers=False, **port)  # type: ignore[attr-defined]
        self._group = ProcessGroupGloo(timeout=timeout)
        try:
            self._manager = Manager(
                pg=self._group,
                load_state_dict=load,
                state_dict=state,
                min_replica_size=minimum,
                use_async_quorum=False,
                timeout=timeout,
                quorum_timeout=timeout,
                connect_timeout=min(timeout, timedelta(seconds=30)),
                rank=0,
                world_size=1,
                store_addr=name,
                store_port=self._store.port,
                lighthouse_addr=lighthouse,
                replica_id=f"worker{worker}",
                hostname=name,
                checkpoint_transport=_transport(name, timeout),
            )
        except RuntimeError as error:
            raise self._no_quorum(error) from error
        finally:
            patches.close()
        self.rank, self.size = 0, 1
        self._closed = threading.Event()
        self._outages = Outages(worker, (address.hostname or "", address.port or 80), self._fail_round)
        self._outages.start(self._closed)
        Reminder(self._long_wait, self._describe_wait, FIRST, usual=True).start(self._closed)

    def _fail_round(self) -> None:
        """After an outage, let the round in progress fail, so that no member waits for it until the timeout."""
        with suppress(AssertionError):  # torchft has no group before the first quorum, and after a failed round
            groups.disconnect(self._group.parent)

    def _long_wait(self) -> float | None:
        """Return the start of the wait for a quorum, unless the start of the run or an outage explains it."""
        if self._outages.cut_off or not self._manager.current_step():
            return None
        return self._outages.asked

    def _describe_wait(self, _: float, seconds: float) -> str:
        return f"worker {self.worker} has waited {seconds:.0f} s for a round with the others at {self.lighthouse}"

    def _no_quorum(self, error: Exception) -> SyncError:
        first = (str(error).splitlines() or [type(error).__name__])[0]
        return SyncError(
            f"no quorum from the lighthouse at {self.lighthouse}: is it running, and are there enough workers? ({first})"
        )

    def form_quorum(self) -> bool:
        """See :class:`Members`."""
        try:
            with self._outages.asking():
                self._manager.start_quorum()
        except (RuntimeError, TimeoutError) as error:
            raise self._no_quorum(error) from error
        rank = self._manager.participating_rank()
        self.rank, self.size = rank if rank is not None else 0, self._manager.num_participants()
        return self._manager.errored() is None

    def all_reduce(self, tensor: Tensor, op: Any) -> Any:
        """See :class:`Members`."""
        options = torch._C._distributed_c10d.AllreduceOptions()
        options.reduceOp = op
        return self._group.allreduce([tensor], options)

    def all_gather(self, out: list[Tensor], tensor: Tensor) -> Any:
        """See :class:`Members`."""
        return self._group.allgather([out], [tensor], torch._C._distributed_c10d.AllgatherOptions())

    def commit(self, ok: bool) -> bool:
        """See :class:`Members`."""
        if not ok:
            self._manager.report_error(RuntimeError("the round failed"))
            self._group.abort()  # closes the connections, so that others do not wait for this worker until their timeout
        return bool(self._manager.should_commit())

    def close(self) -> None:
        """See :class:`Members`."""
        self._closed.set()
        self._manager.shutdown(wait=False)


def _own_name(host: str | None, lighthouse: str) -> str:
    """Return the name under which other workers reach this one, and let gloo use its interface."""
    target = gloo_interface.resolve(host or lighthouse)
    if target is not None:
        gloo_interface.choose(target)
    if host:
        return host
    if target is not None and gloo_interface.resolve(socket.gethostname()) is None:
        return gloo_interface.advertised() or socket.gethostname()
    return socket.gethostname()


def _transport(name: str, timeout: timedelta) -> Any:
    """Return torchft's server for the state of a member, under ``name``. By itself it gives out the host name."""
    from torchft.checkpointing import HTTPTransport

    class Named(HTTPTransport):
        def address(self) -> str:
            usual = urlsplit(super().address())
            return usual._replace(netloc=f"[{name}]:{usual.port}" if ":" in name else f"{name}:{usual.port}").geturl()

    return Named(timeout=timeout, num_chunks=0)


class ElasticWorld(ProcessGroupWorld):
    """Communication between the members of the current round. :meth:`form_quorum` changes rank and size.

    Supports all-reduce and all-gather only, for plans over the complete graph. A rank that does not contribute takes
    part with weight zero.

    Args:
        members: The members; without them, set :attr:`members` before the first quorum.
    """

    continues = True

    def __init__(self, members: Members | None = None) -> None:
        World.__init__(self, 0, 1)  # not super(): torchft makes the process groups
        if members is not None:
            self.members = members

    def close(self) -> None:
        """Do nothing: the members close their connections."""

    def form_quorum(self) -> bool:
        """Form the quorum of the next round. Return whether its members are connected."""
        ok = self.members.form_quorum()
        self.rank, self.size = self.members.rank, self.members.size
        self.present, self.weights = list(range(self.size)), None
        return ok

    def gather_numbers(self, stamp: Sequence[int]) -> list[list[int]]:
        """Gather a list of integers of the same length from each member, in the order of the ranks.

        Raises:
            SyncError: a member failed.
        """
        mine = torch.tensor(stamp, dtype=torch.int64)
        return self.all_gather(mine, LABEL, overhead=True).wait().tolist()

    def commit(self, ok: bool) -> bool:
        """End the round. Return whether it succeeded on all members; ``ok`` tells whether it did on this one."""
        if ok:
            bad = torch.zeros(1)
            try:
                self.all_reduce_max(bad, LABEL).wait()
            except SyncError:
                ok = False
        return self.members.commit(ok) and ok

    def _by_host(self, tensor: Tensor) -> bool:
        """See :class:`ProcessGroupWorld`; members communicate over gloo."""
        return not tensor.is_cpu

    def _sends_directly(self, most_ranks: int = 0) -> bool:
        return False  # members change

    def _start_reduce(self, tensor: Tensor, op: Any, label: str) -> Any:
        return self.members.all_reduce(tensor, op)

    def _start_gather(self, out: Tensor, payload: Tensor) -> Any:
        return self.members.all_gather(list(out.unbind()), payload)
