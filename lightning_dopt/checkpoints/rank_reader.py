"""Finds, checks and reads the files of a checkpoint, on whichever node they are.

| at a resume | result |
|---|---|
| a node lacks the main file, or has an older one | the first node that has one decides |
| a rank's file is missing or damaged, but another node has it | the file travels over the link |
| the file is damaged everywhere, or belongs to another save | an error names the file and the node |
| the file is missing everywhere, and nodes see different files | the same error, because a disk may be unmounted |
| the file is missing, and all ranks see the same files | all ranks start from the mean, with a warning |
| ``ckpt_path="last"``, and only the first node has lost its folder | an error, instead of a start from step 0 |
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeVar

from lightning_dopt.checkpoints import references, replica_files, whole_files
from lightning_dopt.checkpoints.copies import release_freed_memory
from lightning_dopt.checkpoints.disks import Disks, Ranks
from lightning_dopt.checkpoints.errors import refusing_os_errors
from lightning_dopt.checkpoints.format import migrated
from lightning_dopt.checkpoints.own_paths import OwnPaths
from lightning_dopt.comm import hosting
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


class _MainReport(NamedTuple):
    """The main file, as one rank has found it."""

    save: tuple[Any, Any] | None
    """The step and the tag in it; ``None`` if it is missing or damaged."""
    damage: str
    """The error, if it exists but cannot be read."""
    real_path: str
    node: str


class _FileReport(NamedTuple):
    """The file of one rank, as that rank has found it."""

    is_sound: bool
    path: str
    damage: str
    """The error, if it exists but cannot be used."""
    node: str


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
        together = self.all_load and self.ranks.world_size > 1
        # This counts for one load only: the user may call a later one on a single rank.
        self.all_load = False
        return Disks(self.ranks, together)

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
        state, damage = _try_to_read(path, read, disks)
        entry = save = None
        if state is not None:
            entry = state.get(key)
            save = (state.get("global_step"), (entry or {}).get(tag))
        reports = disks.gather_records(_MainReport(save, damage, replica_files.resolve(path), disks.node))

        ranks_with_file = [rank for rank, report in reports.items() if report.save or report.damage]
        if not ranks_with_file:
            nodes = ", ".join(dict.fromkeys(report.node for report in reports.values()))
            raise as_refusal(FileNotFoundError(f"the checkpoint {path} does not exist on {nodes}"))
        first = min(ranks_with_file)
        meant = reports[first]
        if meant.damage:
            raise RefusalError(meant.damage)

        if save != meant.save:
            # The file on this disk, if there is one, is that of another save.
            state = None
        everywhere = all(report.save == meant.save for report in reports.values())
        if not everywhere:
            sent = entry if self.ranks.global_rank == first else None
            entry = disks.gather(sent)[first]
        places = self._places(path, meant.real_path)
        if entry and tag in entry:
            earlier = {name for place in places for name in replica_files.saved_as(place, str(entry[tag]))}
            places += sorted(earlier.difference(map(replica_files.resolve, places)))
        return Main(path, state, entry, places, everywhere, disks, read)

    def _places(self, path: Any, real_path: str) -> list[str]:
        """Return the paths next to which the ranks' files may be, given the real path on the rank that has the main file."""
        # The path may be a link that only rank 0 has. The ranks' files are named after its target.
        target = os.path.join(os.path.dirname(str(path)), os.path.basename(real_path))
        places = [place for name in (path, target, real_path) for place in self.paths.places(name)]
        return list(dict.fromkeys(places))

    def whole(self, main: Main) -> State:
        """The contents of the main file, which travels to the nodes that lack it. Collective."""
        if main.everywhere:
            assert main.state is not None
            return main.state
        rank_zero_info(f"{main.path} is sent to the nodes that lack it")
        state = main.state
        have = {}
        if state is not None:
            have["main.ckpt"] = str(main.path)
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
        disks = main.disks
        rank = self.ranks.global_rank
        size = self.ranks.world_size
        if main.state is not None and _is_large(_existing(main, tag, rank, size), main.path):
            # Two large files are not kept in memory at once. The main file is read again if it is needed.
            main.state = None
            main.released = True
        own, own_file, damage = self._try_rank_file(main, tag, rank, size)
        reports = disks.gather_records(_FileReport(own is not None, own_file, damage, disks.node))

        lacking = [other for other, report in reports.items() if not report.is_sound]
        if lacking:
            spares = self._source_files(main, tag, lacking, lacking)
            absent = self._absent_everywhere(main, tag, reports, spares, complete)
            if absent:
                self.read_again(main)
                return None, absent
            rank_zero_info(
                f"{main.path}: the files of rank(s) {', '.join(map(str, lacking))} are sent from other nodes"
            )
            own = self._exchange_spares(main, tag, spares, own, own_file)

        assert own is not None
        completion = references.Completion(own)
        sources = references.sources_of(own)
        # This name would keep the file's tensors alive after set_aside().
        del own
        source_files = (_existing(main, tag, source, size) for source in sources if source != references.MAIN)
        read_again = None
        if rank not in lacking and any(_is_large(file, own_file) for file in source_files):
            read_again = own_file
        self._fill_references(main, tag, completion, sources, lacking, read_again)
        self.saves.continues(tag)
        return completion.state(), []

    def read_again(self, main: Main) -> None:
        """Have the contents of the main file again, if :meth:`read_own` has released them. Collective."""
        main.disks.agreed(f"cannot read {main.path}", lambda: _read_again(main), RefusalError)

    def _absent_everywhere(
        self, main: Main, tag: str, reports: dict[int, _FileReport], spares: dict[str, str], complete: bool
    ) -> list[int]:
        """Return the ranks with a file that is known to be gone. Refuse one that the user may be able to restore. Collective."""
        size = self.ranks.world_size
        visible = [rank for rank in range(size) if _existing(main, tag, rank, size)]
        views = main.disks.gather((list(spares), visible)).values()
        all_spares = {name for names, _ in views for name in names}
        all_see_the_same = all(theirs == visible for _, theirs in views)

        absent = [rank for rank, report in reports.items() if not report.is_sound and str(rank) not in all_spares]
        for rank in absent:
            if reports[rank].damage:
                raise RefusalError(reports[rank].damage)
        if absent and complete and not all_see_the_same:
            report = reports[absent[0]]
            message = (
                f"{report.path} is missing on {report.node}, and no other node has it: restore it, or move "
                f"{main.path}.replicas away on all nodes to continue from the main file alone"
            )
            raise as_refusal(FileNotFoundError(message))
        return absent

    def _exchange_spares(self, main: Main, tag: str, spares: dict[str, str], own: State | None, own_file: str) -> State:
        """Send files to the ranks that lack theirs, and return the contents of this rank's file. Collective."""
        name = str(self.ranks.global_rank)
        need = [name] if own is None else []

        def read(paths: dict[str, str]) -> State:
            if own is not None:
                return own
            return _unstamped(main.read(paths[name]), tag, own_file)

        return main.disks.with_files(f"cannot read {own_file}", spares, need, read)

    def _fill_references(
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
        disks = main.disks
        if own_file is not None:
            completion.set_aside()
        have = {}
        if main.state is not None or main.released:
            have[str(references.MAIN)] = str(main.path)
        if main.state is not None and references.MAIN in sources:
            completion.take(main.state)
            sources.remove(references.MAIN)
        # Its memory is freed before other files are read.
        main.released = bool(have)
        main.state = None
        wanted = {source for theirs in disks.gather(sources).values() for source in theirs}
        have |= self._source_files(main, tag, wanted - {references.MAIN}, lacking)
        anywhere = {name for names in disks.gather(list(have)).values() for name in names}

        def fill(paths: dict[str, str]) -> None:
            for path in paths.values():
                completion.take(_read_or_refuse(path, main.read, disks))
                release_freed_memory()
            if own_file is not None:
                completion.open(_unstamped(_read_or_refuse(own_file, main.read, disks), tag, own_file))

        def check() -> None:
            if not completion.complete:
                raise RefusalError(
                    f"{main.path} or a file in {main.path}.replicas has changed since it was written, and tensors of rank "
                    f"{self.ranks.global_rank} are missing: restore it, or move that folder away on all nodes to continue "
                    "from the main file alone"
                )

        what = f"cannot resume from {main.path}"
        need = [name for name in map(str, sources) if name in anywhere]
        disks.with_files(what, have, need, lambda paths: disks.agreed(what, lambda: fill(paths), RefusalError))
        disks.agreed(what, check, RefusalError)

    def _source_files(self, main: Main, tag: str, ranks: Iterable[int], lacking: list[int]) -> dict[str, str]:
        """Return the paths of the files of ``ranks`` that this rank sees, by rank."""
        files = {}
        for rank in ranks:
            if rank in lacking:
                # Its own rank has found no sound file, so a copy counts only after it has been read.
                file = self._spare(main, tag, rank, self.ranks.world_size)
            else:
                file = _existing(main, tag, rank, self.ranks.world_size)
            if file is not None:
                files[str(rank)] = file
        return files

    def read_all(self, main: Main, tag: str, size: int, use: Callable[[Iterator[State]], T]) -> T:
        """Call ``use`` on every rank with the contents of the files of all ``size`` ranks, one after the other. Collective.

        Raises:
            FileNotFoundError: no node has the file of a rank.
        """
        disks = main.disks
        names = [str(rank) for rank in range(size)]
        have = {}
        for rank in range(size):
            file = _existing(main, tag, rank, size)
            if file is not None:
                have[str(rank)] = file
        views = disks.gather((list(have), disks.node)).values()
        anywhere = {name for theirs, _ in views for name in theirs}
        for rank in range(size):
            if str(rank) not in anywhere:
                file = replica_files.file(main.path, tag, rank, size)
                nodes = ", ".join(dict.fromkeys(node for _, node in views))
                raise as_refusal(FileNotFoundError(f"{file} is missing on {nodes}"))

        def states(paths: dict[str, str]) -> Iterator[State]:
            def read(rank: int) -> State:
                return _unstamped(_read_or_refuse(paths[str(rank)], main.read, disks), tag, paths[str(rank)])

            return (references.completed(read, rank, paths[str(rank)]) for rank in range(size))

        return disks.with_files(f"cannot read {main.path}", have, names, lambda paths: use(states(paths)))

    def _try_rank_file(self, main: Main, tag: str, rank: int, size: int) -> tuple[State | None, str, str]:
        """Try to read a rank's file here. Returns its contents, its path, and the error if it is there but of no use."""
        files = _candidates(main, tag, rank, size)
        first_damage = ""
        for file in files:
            state, damage = _try_to_read(file, main.read, main.disks)
            if state is not None:
                try:
                    return _unstamped(state, tag, file), file, ""
                except RefusalError as error:
                    damage = f"{error}; on {main.disks.node}"
            first_damage = first_damage or damage
        return None, files[0], first_damage

    def _spare(self, main: Main, tag: str, rank: int, size: int) -> str | None:
        """The path of a sound file of another rank, if this rank sees one."""
        if rank == self.ranks.global_rank:
            return None
        state, file, _ = self._try_rank_file(main, tag, rank, size)
        if state is None:
            return None
        return file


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
        main.state, main.released = _read_or_refuse(main.path, main.read, main.disks), False


def _unstamped(state: State, tag: str, file: str) -> State:
    """Check and remove the stamp, and return the contents in the present format."""
    stamp = state.pop(STAMP, None) or state.get(replica_files.KEY, {})
    with replica_files.same_format(file, stamp):
        if stamp.get("save", tag) != tag:
            raise RefusalError(
                f"{file} belongs to another save, {stamp['save']}: copy checkpoints with their whole folders"
            )
    contents: State = migrated("rank file", {**stamp, "contents": state})["contents"]
    return contents


def _existing(main: Main, tag: str, rank: int, size: int) -> str | None:
    return next(filter(whole_files.exists, _candidates(main, tag, rank, size)), None)


def _candidates(main: Main, tag: str, rank: int, size: int) -> list[str]:
    files = (file for place in main.places for file in replica_files.candidates(place, tag, rank, size))
    return list(dict.fromkeys(files))


def _try_to_read(path: Any, read: Read, disks: Disks) -> tuple[State | None, str]:
    """The contents of a file; or ``None`` and, if the file is there, why it cannot be read."""
    try:
        return _read_or_refuse(path, read, disks), ""
    except FileNotFoundError:
        return None, ""
    except RefusalError as error:
        return None, str(error)


@refusing_os_errors()
def _read_or_refuse(path: Any, read: Read, disks: Disks) -> State:
    hosting.current().refuse_path(path)
    try:
        with replica_files.local(path) as place:
            return read(place)
    except FileNotFoundError:
        raise
    except Exception as error:
        # Unpickling a damaged file can raise an error of any class.
        raise RefusalError(f"cannot read the checkpoint {path}: {first_line(error)}; on {disks.node}") from error
