"""Ranks that may not share a disk: one outcome for all of them, and files that travel to the nodes that lack them."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple, Protocol, TypeVar

import fsspec
import torch

from lightning_dopt.checkpoints.errors import refusing_os_errors
from lightning_dopt.comm import hosting, plain
from lightning_dopt.errors import RefusalError, as_refusal
from lightning_dopt.files.text import first_line

T = TypeVar("T")
Record = TypeVar("Record", bound=tuple)

_PART = 2**24
"""Bytes of a file that are sent at a time."""


class Ranks(Protocol):
    """The ranks and collectives of a strategy, as checkpoints need them."""

    @property
    def global_rank(self) -> int:
        """This rank."""

    @property
    def node_rank(self) -> int:
        """The node of this rank."""

    def gather(self, value: T) -> dict[int, T]:
        """Return the values of all ranks that have not failed, by rank. Collective."""


class _Inventory(NamedTuple):
    """The names of the files that one rank has, and of those that it needs from others."""

    node: int
    has: list[str]
    lacks: list[str]


class _FileRoute(NamedTuple):
    """A file that one rank sends to another."""

    name: str
    source: int
    target: int


class Disks:
    """Runs file operations on all ranks, so that all succeed or all raise.

    Args:
        ranks: The strategy.
        together: Whether all ranks take part; otherwise this rank acts as if it were the only one.
    """

    def __init__(self, ranks: Ranks, together: bool) -> None:
        self.ranks = ranks
        self.together = together

    @property
    def node(self) -> str:
        """This node, for errors."""
        return f"node {self.ranks.node_rank} ({socket.gethostname()})"

    def gather(self, value: T) -> dict[int, T]:
        """Return the values of all ranks, by rank. Collective."""
        if not self.together:
            return {self.ranks.global_rank: value}
        return self.ranks.gather(value)

    def gather_records(self, record: Record) -> dict[int, Record]:
        """Like :meth:`gather` for a named tuple, which is no plain data and travels as an ordinary one."""
        return {rank: type(record)(*fields) for rank, fields in self.gather(tuple(record)).items()}

    def from_first(self, value: T) -> T:
        """Return the value of the lowest rank that takes part. Collective."""
        values = self.gather(value)
        return values[min(values)]

    def agreed(self, what: str, action: Callable[[], T], kind: type[Exception] = OSError) -> T:
        """Run ``action`` on every rank, and wait for all. Collective.

        Args:
            what: Begins the error, such as ``"cannot write x.ckpt"``.
            action: Acts on this rank's disk.
            kind: The error of the ranks on which ``action`` has not failed.

        Raises:
            Exception: on all ranks, if ``action`` has failed on one. An error of the disk is a refusal. Any other error passes
                unchanged on its own rank, so that a bug keeps its traceback. The other ranks raise a refusal that names the node.
        """
        results: list[T] = []
        self.agreed_on(what, lambda: results.append(action()), kind)
        return results[0]

    def agreed_on(self, what: str, action: Callable[[], T], kind: type[Exception] = OSError) -> T:
        """Like :meth:`agreed`, but return to all ranks the plain data that the action has returned on the first."""
        try:
            with refusing_os_errors():
                result = action()
        except Exception as error:
            line = f"{what} on {self.node}: {first_line(error)}"
            # The other ranks wait in the gather below.
            self.gather((line, None))
            if isinstance(error, OSError) and error.errno is not None:
                raise as_refusal(OSError(error.errno, line)) from error
            raise
        outcomes = self.gather(("", result))
        for failure, _ in outcomes.values():
            if failure:
                raise as_refusal(kind(failure))
        _, first_result = outcomes[min(outcomes)]
        return first_result

    def with_files(
        self, what: str, have: Mapping[str, str], need: Collection[str], use: Callable[[dict[str, str]], T]
    ) -> T:
        """Call ``use`` with the paths of the files that this rank needs. Collective.

        A file that this rank lacks comes from a rank that has it. It is sent once to each node, into a temporary folder.

        Args:
            what: Begins errors.
            have: Paths of the files that this rank can read, by name.
            need: Names of the files that it needs; some rank must have each.
            use: Takes paths by name. They are valid until it returns.
        """
        rank = self.ranks.global_rank
        node = self.ranks.node_rank
        lacking = [name for name in need if name not in have]
        routes = _routes(self.gather_records(_Inventory(node, list(have), lacking)))
        paths = {name: have[name] for name in need if name in have}
        if not routes:
            return use(paths)
        with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as folder:
            received = self.agreed(what, lambda: _transfer(routes, rank, have, folder))
            for their_node, their_paths in self.gather((node, received)).values():
                if their_node == node:
                    paths |= {name: their_paths[name] for name in lacking if name in their_paths}
            for path in paths.values():
                hosting.current().refuse_path(path)
            # The agreement also keeps the folder until all ranks of this node have read from it.
            return self.agreed(what, lambda: use(paths), RefusalError)


def _routes(inventories: Mapping[int, _Inventory]) -> list[_FileRoute]:
    """Plan one transfer for each file that a node lacks. All ranks compute the same list."""
    routes: dict[tuple[str, int], _FileRoute] = {}
    for target, inventory in sorted(inventories.items()):
        for name in inventory.lacks:
            sources = [rank for rank, theirs in inventories.items() if name in theirs.has]
            on_same_node = [rank for rank in sources if inventories[rank].node == inventory.node]
            source = min(on_same_node or sources)
            routes.setdefault((name, inventory.node), _FileRoute(name, source, target))
    return list(routes.values())


def _transfer(routes: list[_FileRoute], rank: int, have: Mapping[str, str], folder: str) -> dict[str, str]:
    """Take this rank's part in all transfers, and return the paths of what it has received.

    An error of a disk is raised after the last transfer, so that no other rank waits for this one.
    """
    received: dict[str, str] = {}
    errors: list[OSError] = []
    for number, (name, source, target) in enumerate(routes):
        try:
            if rank == source:
                _send(have[name], target)
            elif rank == target:
                received[name] = os.path.join(folder, f"{number}-{os.path.basename(name)}")
                _receive(received[name], source)
        except OSError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return received


def _send(path: str, target: int) -> None:
    try:
        relay = hosting.current().relay
        parts = relay.read_checkpoint(path, _PART) if relay else _bytes_of(path)
        for part in parts:
            plain.send(part, target)
    finally:
        plain.send(None, target)  # also after an error, or the receiver would wait for ever


def _bytes_of(path: str) -> Iterator[torch.Tensor]:
    with fsspec.open(path, "rb", expand=False) as file:
        while part := file.read(_PART):
            yield torch.frombuffer(bytearray(part), dtype=torch.uint8)


def _receive(path: str, source: int) -> None:
    parts = _parts_from(source)
    if relay := hosting.current().relay:
        relay.write_checkpoint(parts, path)
        return
    try:
        with open(path, "wb") as file:
            for part in parts:
                file.write(part.numpy())
    except OSError:
        for _ in parts:  # take the rest, or the sender would wait for ever
            pass
        raise


def _parts_from(source: int) -> Iterator[Any]:
    while (part := plain.receive(source)) is not None:
        yield part
