"""The start of a run: ranks find each other, choose their interfaces, and try whether they reach each other's ports."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.rendezvous import rendezvous

from lightning_dopt._utils.checks import check_duration
from lightning_dopt.comm import SyncError, groups
from lightning_dopt.comm.hosting import LAUNCHER_FOLDER
from lightning_dopt.comm.point_to_point import first_line
from lightning_dopt.comm.reminder import waiting_for
from lightning_dopt.lightning import _private
from lightning_dopt_command import gloo_interface

HOST_AND_JOIN = "`dopt host -- COMMAND` on one machine and `dopt join INVITATION -- COMMAND` on the others"
_ROUTES = (
    "Every strategy, gossip too, needs routes between all machines. If only neighbors are connected, run "
    "`sysctl -w net.ipv4.ip_forward=1` on each, and `ip route add NETWORK via NEIGHBOR` for each network that it lacks"
)
_REMEDY = (
    f"Behind NAT or a firewall, run {HOST_AND_JOIN}, which needs one open port. "
    f"Otherwise open all ports between the machines, or name another interface in {gloo_interface.VARIABLE}. {_ROUTES}"
)
_PROBE = 10.0
"""Seconds to connect to a port. TCP tries four times within them."""
_MAX_NAMED = 4
"""Ranks that a message names one by one."""

addresses: dict[int, str] = {}
"""The address of each rank of the default process group; empty if they are on one machine."""


def own_pace() -> str:
    """Name the way in which machines keep their own speeds and amounts of data, for an advice."""
    if os.environ.get(LAUNCHER_FOLDER):
        return 'strategy="slow_link" with a new --dir, and without --lockstep'
    return f'strategy="slow_link" with {HOST_AND_JOIN}'


@dataclass(frozen=True)
class Place:
    """This rank, and where the ranks find each other."""

    rank: int
    size: int
    address: str
    port: int
    one_machine: bool
    """Whether the launcher says that all ranks are on this machine."""

    @classmethod
    def of_strategy(cls, strategy: Any) -> Place:
        """Return the place of a strategy of Lightning or Fabric that knows its rank."""
        cluster = strategy.cluster_environment
        # Once the ranks are connected, asking Lightning would make it choose a new free port, which they do not use.
        port = int(os.environ.get("MASTER_PORT", "0")) if dist.is_initialized() else cluster.main_port
        return cls(strategy.global_rank, strategy.world_size, cluster.main_address, port, strategy.num_nodes == 1)

    @classmethod
    def of_environment(cls) -> Place | None:
        """Return the place that torchrun's variables describe; ``None`` if one is missing."""
        if not {"RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys():
            return None
        size = int(os.environ["WORLD_SIZE"])
        one_machine = size == int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        return cls(
            int(os.environ["RANK"]), size, os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), one_machine
        )

    def __str__(self) -> str:
        """Return the address, with its port if that is known."""
        if not self.port:
            return self.address
        return f"{self.address}:{self.port}"


@contextmanager
def connecting(place: Place | None, timeout: timedelta, needs_gloo: bool) -> Iterator[None]:
    """Prepare the block that creates the process groups, and say meanwhile for whom this rank waits. Collective.

    Args:
        place: ``None`` leaves everything to torch.
        timeout: How long ranks wait for each other.
        needs_gloo: Whether the default group uses gloo. NCCL may have ways between machines that gloo lacks.

    Raises:
        SyncError: a rank has not come, or cannot be reached.
    """
    if place is None:
        yield
        return
    groups.allow_sockets(place.size)
    began = time.monotonic()
    blocked = ""
    # Only the ports between rank 0 and each other rank are tried, so a route among the others may still be missing.
    routes = f". {_ROUTES}" if not place.one_machine and place.size > 2 else ""
    awaited = _awaited_at_start(place)
    try:
        if not dist.is_initialized():
            addresses.clear()
        if not (dist.is_initialized() or place.one_machine):
            with waiting_for(place.rank, awaited + routes):
                # This object has the server of the store, and must live until torch has joined that in the block.
                check = _NetworkCheck(place, timeout)
                check.choose_interfaces()
            blocked = check.try_ports(needs_gloo)
            awaited = f"the connections to {named([], place.rank, place.size)}"
        awaited += f": {blocked}" if blocked else routes
        with waiting_for(place.rank, awaited):
            yield
    except (RuntimeError, dist.DistError) as error:
        if isinstance(error, SyncError) or not _private.is_lost_connection(error):
            raise
        seconds = min(time.monotonic() - began, timeout.total_seconds())
        advice = blocked or f"start all processes with the same address, port and numbers of nodes and devices{routes}"
        raise SyncError(
            f"rank {place.rank} of {place.size} could not connect to the others at {place} within {seconds:.0f} s: "
            f"{advice}{_way_back(needs_gloo and not place.one_machine)} ({first_line(error)})"
        ) from error


def _way_back(crosses_by_gloo: bool) -> str:
    if crosses_by_gloo and torch.cuda.is_available():
        return '. These ranks use gloo; if DDP works between their GPUs, give the strategy process_group_backend="nccl"'
    return ""


@contextmanager
def checked_start(timeout: timedelta | float = timedelta(minutes=30)) -> Iterator[None]:
    """Check the start of a run whose ranks another library connects within the block, such as ``TrainingArguments``.

    As under the strategies, a rank says for whom it waits, and names ports that cannot be reached. Enter it on all
    ranks. It reads the variables of torchrun, and does nothing without them.

    Args:
        timeout: How long a rank waits for the others to enter the block; a number means seconds.

    Raises:
        SyncError: a rank has not come, or cannot be reached.
    """
    timeout = check_duration("checked_start", "timeout", timeout)
    with connecting(Place.of_environment(), timeout, needs_gloo=not torch.cuda.is_available()):
        yield


def apart(size: int) -> bool:
    """Whether the ranks of the default process group are on several machines."""
    if addresses:
        return True
    # Another library has connected the ranks.
    is_part = int(os.environ.get("LOCAL_WORLD_SIZE", size)) < size
    return is_part and (
        gloo_interface.is_chosen() or gloo_interface.resolve(os.environ.get("MASTER_ADDR", "")) is not None
    )


def named(ranks: list[int], rank: int, size: int) -> str:
    """Name some ranks with their addresses; no ranks means all but ``rank``."""
    if not ranks:
        ranks = [other for other in range(size) if other != rank]
    text = ", ".join(map(_with_address, ranks[:_MAX_NAMED]))
    if len(ranks) > _MAX_NAMED:
        text += f" and {len(ranks) - _MAX_NAMED} more"
    return text


def _with_address(rank: int) -> str:
    if rank in addresses:
        return f"rank {rank} at {addresses[rank]}"
    return f"rank {rank}"


def _awaited_at_start(place: Place) -> str:
    """Describe the ranks that this one waits for at the start."""
    if place.rank == 0:
        text = f"{named([], 0, place.size)} to connect to {place}"
    elif place.size == 2:
        text = f"rank 0 at {place}"
    else:
        text = f"rank 0 at {place}, or for other ranks to connect there"
    if not place.one_machine:
        text += "; start every machine with this MASTER_ADDR and MASTER_PORT, and with its own NODE_RANK"
    return text


class _NetworkCheck:
    """Checks the network between the ranks through the store, before there is a process group."""

    def __init__(self, place: Place, timeout: timedelta) -> None:
        self.place = place
        os.environ["MASTER_ADDR"] = place.address
        os.environ["MASTER_PORT"] = str(place.port)
        if place.rank > 0:
            _wait_for_store(place, timeout)
        self.store, _, _ = next(rendezvous("env://", place.rank, place.size, timeout=timeout))
        # The store of torchrun's agent still has the keys of earlier starts.
        self._start = (self.store.add("dopt/arrivals", 1) - 1) // place.size
        self._apart = False

    def _gather(self, name: str, value: Any, waits: bool = True) -> list[Any]:
        """Return the values of all ranks. Rank 0 collects them, so that every other rank needs only two requests.

        A rank that does not wait gets only its own value, and saves two round trips.
        """
        key = f"dopt/start/{self._start}/{name}"
        self.store.set(f"{key}/{self.place.rank}", json.dumps(value))
        if self.place.rank == 0:
            values = [json.loads(self.store.get(f"{key}/{rank}")) for rank in range(self.place.size)]
            self.store.set(key, json.dumps(values))
        return list(json.loads(self.store.get(key))) if waits else [value]

    def choose_interfaces(self) -> None:
        """Choose the interface that leads to the first machine. That one may know its address only from the others."""
        own = gloo_interface.resolve(self.place.address)
        known = [address for address in self._gather("main", own, waits=own is None) if address is not None]
        self._apart = bool(known)
        if known:
            gloo_interface.choose(own or known[0])

    def try_ports(self, needs_gloo: bool) -> str:
        """Let rank 0 and each other rank connect to a free port of each other, as gloo will.

        Returns:
            The connection that has failed, with the remedy; empty if none has. Gloo needs only one direction of each pair,
            and chooses it by itself.

        Raises:
            SyncError: both directions of a pair have failed.
        """
        if not self._apart:
            return ""
        size = self.place.size
        failed = self._failed_connections()
        if not failed:
            return ""
        both = [(source, target) for source, target in failed if (target, source) in failed]
        source, target = (both or failed)[0]
        cause = f"rank {source} cannot reach the ports of {named([target], source, size)}"
        if both:
            cause += f", nor rank {target} those of {named([source], target, size)}"
        cause = f"all ranks reach {self.place}, but {cause}. {_REMEDY}"
        if both and needs_gloo:
            self._leave()
            raise SyncError(cause + _way_back(needs_gloo))
        return cause

    def _failed_connections(self) -> list[tuple[int, int]]:
        """Try the connections, and return the source and the target of each that has failed on any rank."""
        size = self.place.size
        others = range(1, size) if self.place.rank == 0 else [0]
        # The port stays open until all ranks have reported.
        with ExitStack() as stack:
            # A rank that knows the first machine's address has not waited for the others yet.
            with waiting_for(self.place.rank, _awaited_at_start(self.place)):
                endpoints = self._gather("ports", _listen(stack, size))
            for rank, endpoint in enumerate(endpoints):
                if endpoint is not None:
                    addresses[rank], _ = endpoint
            with ThreadPoolExecutor(64) as pool:
                reached = list(pool.map(_reaches, [endpoints[other] for other in others]))
            missed = self._gather("missed", [other for other, ok in zip(others, reached, strict=True) if not ok])
        return [(source, target) for source in range(size) for target in missed[source]]

    def _leave(self) -> None:
        """Keep rank 0, with which the store ends, until all ranks have read the result."""
        keys = [f"dopt/start/{self._start}/read/{rank}" for rank in range(self.place.size)]
        with suppress(RuntimeError):
            self.store.set(keys[self.place.rank], "")
            if self.place.rank == 0:
                self.store.wait(keys)


def _wait_for_store(place: Place, timeout: timedelta) -> None:
    """Return as soon as rank 0 listens. Torch's own pauses between its tries grow from half a second to a minute."""
    deadline = time.monotonic() + timeout.total_seconds()
    while not _reaches((place.address, place.port)):
        if time.monotonic() > deadline:
            raise dist.DistNetworkError("nothing listens there")
        time.sleep(0.1)


def _listen(stack: ExitStack, backlog: int) -> tuple[str, int] | None:
    """Open a free port at gloo's address. The system completes connections to it, so nothing has to accept them."""
    address = gloo_interface.advertised()
    if address is None:
        return None
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        server = stack.enter_context(socket.create_server((address, 0), family=family, backlog=backlog))
    except OSError:  # the host name stands for an address of no interface; gloo then looks for another
        return None
    _, port, *_ = server.getsockname()
    return address, port


def _reaches(endpoint: tuple[str, int] | None) -> bool:
    """Return whether a connection succeeds. A rank that could open no port counts as reachable."""
    if endpoint is None:
        return True
    address, port = endpoint
    try:
        socket.create_connection((address, port), _PROBE).close()
    except OSError:
        return False
    return True
