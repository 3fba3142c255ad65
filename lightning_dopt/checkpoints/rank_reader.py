"""Finds, checks and reads the files of a checkpoint, on whichever node they are."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from lightning_dopt.checkpoints import references, replica_files, whole_files
from lightning_dopt.checkpoints.copies import release_freed_memory
from lightning_dopt.checkpoints.disks import Disks, Ranks
from lightning_dopt.checkpoints.errors import refusing_os_errors
from lightning_dopt.checkpoints.own_paths import OwnPaths
from lightning_dopt.errors import RefusalError, as_refusal
from lightning_dopt.files.text import first_line
from lightning_dopt.lightning import CheckpointIO, rank_zero_info

T = TypeVar("T")
State = dict[str, Any]
Read = Callable[[Any], State]

STAMP = "lightning_dopt.save"
"""Entry of a rank's file that names its save and its format."""


class StoringRanks(Ranks, Protocol):
    """The attributes of a strategy that the checkpoint store uses."""

    @property
    def world_size(self) -> int:
        """The number of ranks."""

    @property
    def interrupted(self) -> bool:
        """Whether the run has failed, so that other ranks may not answer."""

    @property
    def checkpoint_io(self) -> CheckpointIO:
        """Writes and reads files."""


@dataclass
class Main:
    """The main file of a checkpoint, as the ranks have found it."""

    path: Any
    """Path of the main file, as given on this rank."""
    state: State | None
    """Contents of the main file; ``None`` if this rank lacks it."""
    entry: Any
    """The strategy's entry, on all ranks; ``None`` if it has none."""
    places: list[str]
    """The paths next to which this rank looks for the ranks' files."""
    everywhere: bool
    """Whether all ranks have read the main file."""
    disks: Disks
    read: Read
    released: bool = False
    """Whether this rank has the file, but has dropped its contents to save memory."""


class RankReader:
    """The reading half of :class:`~lightning_dopt.checkpoints.rank_store.RankStore`.

    Args:
        ranks: The strategy.
    """

    def __init__(self, ranks: StoringRanks) -> None:
        self.ranks = ranks
        self.saves = replica_files.Saves()
        self.paths = OwnPaths()
        self.all_load = False
        """Whether all ranks take part in the next load, as when Lightning restores a run."""

    def readers(self) -> Disks:
        """The ranks that take part in the load that begins now."""
        together, self.all_load = self.all_load, False  # only once: the user may call a later load on one rank
        return Disks(self.ranks, together and self.ranks.world_size > 1)

    def find(self, path: Any, read: Read, key: str, tag: str) -> Main:
        """Read the main file on the ranks that have it. The first of them decides which save is meant. Collective.

        Args:
            path: Path of the main file, as given on this rank.
            read: Reads a file.
            key: The strategy's entry in the main file.
            tag: The part of this entry that names the save.

        Raises:
            FileNotFoundError: no node has the file.
            ValueError: the first node that has it cannot read it.
        """
        disks = self.readers()
        state, damage = _attempt(path, read, disks)
        entry = None if state is None else state.get(key)
        save = None if state is None else (state.get("global_step"), (entry or {}).get(tag))
        reports = disks.gather((save, damage, replica_files.resolve(path), disks.node))
        first = min((rank for rank, report in reports.items() if report[0] or report[1]), default=None)
        if first is None:
            nodes = ", ".join(dict.fromkeys(report[3] for report in reports.values()))
            raise as_refusal(FileNotFoundError(f"the checkpoint {path} does not exist on {nodes}"))
        meant, damage, there, _ = reports[first]
        if damage:
            raise RefusalError(damage)
        everywhere = all(report[0] == meant for report in reports.values())
        if not everywhere:
            entry = disks.gather(entry if self.ranks.global_rank == first else None)[first]
        linked = os.path.join(os.path.dirname(str(path)), os.path.basename(there))  # only rank 0 has the link
        places = dict.fromkeys(place for name in (path, linked, there) for place in self.paths.places(name))
        return Main(path, state if save == meant else None, entry, list(places), everywhere, disks, read)

    def whole(self, main: Main) -> State:
        """The contents of the main file, which travels to the nodes that lack it. Collective."""
        if main.everywhere:
            assert main.state is not None
            return main.state
        rank_zero_info(f"{main.path} is sent to the nodes that lack it")
        state = main.state
        have = {} if state is None else {"main.ckpt": str(main.path)}
        return main.disks.with_files(
            f"cannot read {main.path}", have, ["main.ckpt"], lambda paths: state or main.read(paths["main.ckpt"])
        )

    def read_own(self, main: Main, tag: str, complete: bool = True) -> tuple[State | None, list[int]]:
        """Read this rank's file, from its own disk or over the link. Collective.

        A run can do without the ranks' files, inexactly. That is left to the caller only if they are known to be gone: if the
        save was not complete, or if all ranks see the same files. Otherwise a disk may just not be mounted.

        Args:
            main: The main file.
            tag: The save that it names.
            complete: Whether every rank has written a file.

        Returns:
            The contents and an empty list; or, on all ranks, ``None`` and the ranks that have no file.

        Raises:
            FileNotFoundError: no node has the file of a rank.
            ValueError: a file is damaged or belongs to another save, and no node has a better one.
        """
        disks, rank, size = main.disks, self.ranks.global_rank, self.ranks.world_size
        if main.state is not None and _is_large(_existing(main, tag, rank, size), main.path):
            main.state, main.released = None, True
        mine, place, damage = self._look(main, tag, rank, size)
        reports = disks.gather((mine is not None, place, damage, disks.node))
        lacking = [other for other, report in reports.items() if not report[0]]
        if lacking:
            have = {str(other): found for other in lacking if (found := self._spare(main, tag, other, size))}
            visible = [other for other in range(size) if _existing(main, tag, other, size)]
            views = disks.gather((list(have), visible)).values()
            absent = [other for other in lacking if all(str(other) not in names for names, _ in views)]
            for other in absent:
                if reports[other][2]:
                    raise RefusalError(reports[other][2])
            if absent and complete and any(seen != visible for _, seen in views):
                _, file, _, node = reports[absent[0]]
                raise as_refusal(
                    FileNotFoundError(
                        f"{file} is missing on {node}, and no other node has it: restore it, or move "
                        f"{main.path}.replicas away on all nodes to continue from the main file alone"
                    )
                )
            if absent:
                disks.agreed(f"cannot read {main.path}", lambda: _read_again(main), RefusalError)
                return None, absent
            rank_zero_info(
                f"{main.path}: the files of rank(s) {', '.join(map(str, lacking))} are sent from other nodes"
            )
            own = mine
            mine = disks.with_files(
                f"cannot read {place}",
                have,
                [str(rank)] if own is None else [],
                lambda paths: own or _unstamped(main.read(paths[str(rank)]), tag, place),
            )
        assert mine is not None
        completion, sources = references.Completion(mine), references.sources_of(mine)
        del mine  # so that set_aside() frees the file's tensors
        others = (_existing(main, tag, other, size) for other in sources if other != references.MAIN)
        aside = rank not in lacking and any(_is_large(file, place) for file in others)
        self._complete(main, tag, completion, sources, lacking, place if aside else None)
        self.saves.continues(self.paths.here(main.path), tag)
        return completion.state(), []

    def _complete(
        self,
        main: Main,
        tag: str,
        completion: references.Completion,
        sources: list[int],
        lacking: list[int],
        own_file: str | None,
    ) -> None:
        """Find the tensors that other files hold. Collective; ``main`` gives up its contents.

        Args:
            main: The main file.
            tag: The save that it names.
            completion: Completion of this rank's file.
            sources: The other files that it refers to.
            lacking: The ranks that have not found a sound file on their own disk.
            own_file: The path of this rank's file, if it is to be read again after the others, to save memory.
        """
        disks, size = main.disks, self.ranks.world_size
        if own_file is not None:
            completion.set_aside()
        have = {str(references.MAIN): str(main.path)} if main.state is not None or main.released else {}
        if main.state is not None and references.MAIN in sources:
            completion.take(main.state)
            sources.remove(references.MAIN)
        main.state = None  # frees its memory before other files are read
        for other in {other for theirs in disks.gather(sources).values() for other in theirs} - {references.MAIN}:
            if file := (self._spare if other in lacking else _existing)(main, tag, other, size):
                have[str(other)] = file
        anywhere = {name for names in disks.gather(list(have)).values() for name in names}

        def fill(paths: dict[str, str]) -> None:
            for path in paths.values():
                completion.take(_readable(path, main.read, disks))
                release_freed_memory()
            if own_file is not None:
                completion.open(_unstamped(_readable(own_file, main.read, disks), tag, own_file))

        def check() -> None:
            if not completion.complete:
                raise RefusalError(
                    f"{main.path} or a file in {main.path}.replicas has changed since it was written, and tensors of rank "
                    f"{self.ranks.global_rank} are missing: restore it, or move that folder away on all nodes to continue "
                    "from the main file alone"
                )

        what, need = f"cannot resume from {main.path}", [name for name in map(str, sources) if name in anywhere]
        disks.with_files(what, have, need, lambda paths: disks.agreed(what, lambda: fill(paths), RefusalError))
        disks.agreed(what, check, RefusalError)

    def read_all(self, main: Main, tag: str, size: int, use: Callable[[Iterator[State]], T]) -> T:
        """Call ``use`` on every rank with the contents of the files of all ``size`` ranks, one after the other. Collective.

        Raises:
            FileNotFoundError: no node has the file of a rank.
        """
        disks, names = main.disks, [str(rank) for rank in range(size)]
        have = {name: found for name in names if (found := _existing(main, tag, int(name), size))}
        views = disks.gather((list(have), disks.node)).values()
        for name in names:
            if all(name not in theirs for theirs, _ in views):
                nodes = ", ".join(dict.fromkeys(node for _, node in views))
                raise as_refusal(
                    FileNotFoundError(f"{replica_files.file(main.path, tag, int(name), size)} is missing on {nodes}")
                )

        def states(paths: dict[str, str]) -> Iterator[State]:
            def read(rank: int) -> State:
                return _unstamped(_readable(paths[str(rank)], main.read, disks), tag, paths[str(rank)])

            return (references.completed(read, rank, paths[str(rank)]) for rank in range(size))

        return disks.with_files(f"cannot read {main.path}", have, names, lambda paths: use(states(paths)))

    def _look(self, main: Main, tag: str, rank: int, size: int) -> tuple[State | None, str, str]:
        """Try to read a rank's file here. Returns its contents, its path, and the error if it is there but of no use."""
        files = list(dict.fromkeys(replica_files.file(place, tag, rank, size) for place in main.places))
        first_damage = ""
        for file in files:
            state, damage = _attempt(file, main.read, main.disks)
            if state is not None:
                try:
                    return _unstamped(state, tag, file), file, ""
                except ValueError as error:
                    damage = f"{error}; on {main.disks.node}"
            first_damage = first_damage or damage
        return None, files[0], first_damage

    def _spare(self, main: Main, tag: str, rank: int, size: int) -> str | None:
        """The path of a sound file of another rank, if this rank sees one."""
        if rank == self.ranks.global_rank:
            return None
        state, file, _ = self._look(main, tag, rank, size)
        return None if state is None else file


def _is_large(file: str | None, other: Any) -> bool:
    """Whether a file is about as large as another, or larger, so that both should not be in memory at once.

    False for addresses, where reading the other file a second time would take long.
    """
    if file is None or not (whole_files.is_local(file) and whole_files.is_local(other)):
        return False
    try:
        return os.path.getsize(whole_files.real(file)) > 0.75 * os.path.getsize(whole_files.real(other))
    except OSError:  # reading the file will say why
        return False


def _read_again(main: Main) -> None:
    if main.released:
        main.state, main.released = _readable(main.path, main.read, main.disks), False


def _unstamped(state: State, tag: str, file: str) -> State:
    """Check and remove the stamp. Files of format 1 may have none, or name their save in the replica's entry."""
    stamp = state.pop(STAMP, None) or state.get(replica_files.KEY, {})
    with replica_files.same_format(file, stamp):
        if stamp.get("save", tag) != tag:
            raise RefusalError(
                f"{file} belongs to another save, {stamp['save']}: copy checkpoints with their whole folders"
            )
    return state


def _existing(main: Main, tag: str, rank: int, size: int) -> str | None:
    files = (replica_files.file(place, tag, rank, size) for place in main.places)
    return next(filter(whole_files.exists, files), None)


def _attempt(path: Any, read: Read, disks: Disks) -> tuple[State | None, str]:
    """The contents of a file; or ``None`` and, if the file is there, why it cannot be read."""
    try:
        return _readable(path, read, disks), ""
    except FileNotFoundError:
        return None, ""
    except ValueError as error:
        return None, str(error)


@refusing_os_errors()
def _readable(path: Any, read: Read, disks: Disks) -> State:
    try:
        with replica_files.local(path) as place:
            return read(place)
    except FileNotFoundError:
        raise
    except Exception as error:
        raise RefusalError(f"cannot read the checkpoint {path}: {first_line(error)}; on {disks.node}") from error
