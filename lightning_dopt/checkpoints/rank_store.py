"""The checkpoint store of all strategies: a main file that rank 0 writes, and a file for each rank on its own disk.

:mod:`~lightning_dopt.checkpoints.replica_files` names the files. A strategy decides only what is in them.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from torch import Tensor

from lightning_dopt.checkpoints import own_paths, references, replica_files, tensors, whole_files
from lightning_dopt.checkpoints.background import Background
from lightning_dopt.checkpoints.copies import snapshot
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.checkpoints.orphans import Orphans
from lightning_dopt.checkpoints.rank_reader import STAMP, RankReader, State, StoringRanks
from lightning_dopt.checkpoints.rank_reader import Main as Main
from lightning_dopt.checkpoints.sharing import SharedDisks
from lightning_dopt.files.text import first_line
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn


class Save(NamedTuple):
    """A save of which this rank's file is written, or is being written in the background."""

    path: str
    """Path of the main file on this machine, with the name that rank 0 has given it."""
    tag: str
    """The folder of the ranks' files."""
    complete: bool
    """Whether every rank has written its file; not so in a run that has failed or lost ranks."""
    ranks: tuple[int, ...] = ()
    """The ranks that take part."""
    agree: Callable[[], None] | None = None
    """If the other ranks may still be writing: waits for them, and raises if any has failed. Collective."""


_Removals = list[tuple[str, str | None]]
"""What rank 0 has decided to remove: the path of a checkpoint, and the tag of a save or ``None`` for its other files."""


class _SaveProposal(NamedTuple):
    """The values with which one rank would begin a save. All take those of the first rank, except for ``is_large``."""

    location: tuple[str, list[str]]
    """The path of the main file, and the folders that it may be relative to."""
    tag: str
    removed: _Removals
    found: list[str]
    """The saves that have a folder for this path on the rank's disk."""
    is_large: bool
    """Whether the rank's file would be worth references."""


class RankStore(RankReader):
    """Writes, finds, checks and removes the files of checkpoints, on a shared disk, on own disks or at an fsspec address.

    Each rank touches its own disk only, and all ranks agree on every outcome.

    Args:
        ranks: The strategy.
    """

    def __init__(self, ranks: StoringRanks) -> None:
        super().__init__(ranks)
        self.remove_more: Callable[[str], None] | None = None
        """Removes this rank's other files of a checkpoint, such as its shards."""
        self._removed: _Removals = []
        self._committed: set[str] = set()
        self.commits = 0
        """The number of saves that all ranks have completed together."""
        self._orphans = Orphans()
        self._has_told_of_vanished = False
        self._shared = SharedDisks()
        self.witness = whole_files.Witness()
        self._background: Background | None = None

    def writers(self) -> Disks:
        """The ranks that take part in a save."""
        return Disks(self.ranks, self.ranks.world_size > 1 and not self.ranks.interrupted)

    def begin(self) -> None:
        """Start a fit."""
        self._committed.clear()
        self._background = None

    def protects(self, path: Any) -> bool:
        """Whether a save must be left out: one of a failed run would replace a complete one of the same fit."""
        would_be_incomplete = self.ranks.interrupted and self.ranks.world_size > 1
        if not would_be_incomplete or self.paths.here(path) not in self._committed:
            return False
        rank_zero_warn(f"{path} is not replaced: the run has failed, and it holds the last complete state of all ranks")
        return True

    @property
    def accepts_live_views(self) -> bool:
        """Whether a save may get views of live tensors, because it writes or copies them before it returns."""
        io = self.ranks.checkpoint_io
        writes_at_once = not whole_files.in_background(io)
        return whole_files.keeps_everything(io) and (writes_at_once or Background.suits(io))

    def contents(self, main: State, changing: Collection[Tensor]) -> references.Contents | None:
        """Return the contents of the main file for :meth:`write`; only rank 0, which writes it, has any.

        Args:
            main: The state.
            changing: Tensors that will hold other values by then.
        """
        shares = self.ranks.global_rank == 0 and whole_files.keeps_everything(self.ranks.checkpoint_io)
        if not (shares and references.worth_it(main)):
            return None
        contents = references.Contents(main)
        contents.expect_changes(changing)
        return contents

    def write(
        self,
        path: Any,
        step: int,
        own: State,
        storage_options: Any = None,
        *,
        main: references.Contents | None = None,
        cuts: references.Cuts | None = None,
        unfinished: bool = False,
    ) -> Save:
        """Write this rank's file without the tensors that its disk has elsewhere, and wait for all ranks. Collective.

        Args:
            path: Path of the main file.
            step: Names the save.
            own: The contents.
            storage_options: For ``CheckpointIO``.
            main: The :meth:`contents` of the main file.
            cuts: The layouts of flat buffers in ``own``.
            unfinished: Whether to leave the wait for other ranks to :meth:`commit_state`, which must follow. With an
                asynchronous ``CheckpointIO`` this rank then waits only for a copy.

        Raises:
            OSError: a rank cannot write; names the file and the node.
        """
        ranks = self.ranks
        disks = self.writers()
        save, all_are_large = self._begin_save(disks, path, step, own)
        if save.complete and all_are_large:
            contents = references.Contents(own, cuts, main)
            in_main = set() if main is None else main.digests
            own = contents.without(self._shared.sources(disks, save.path, save.tag, contents, in_main))

        if unfinished and not ranks.interrupted and Background.suits(ranks.checkpoint_io):
            self._background = Background(ranks.checkpoint_io, lambda: ranks.interrupted)
            # Training changes the tensors while the file is written, so they are copied.
            state = stamped(snapshot(own), save.tag)
        else:
            self._background = None
            state = stamped(tensors.separated(own), save.tag)
        file = replica_files.file(save.path, save.tag, ranks.global_rank, ranks.world_size)
        io = whole_files.direct(ranks.checkpoint_io)

        def write() -> None:
            self.witness.watch(io, file, lambda: io.save_checkpoint(state, file, storage_options=storage_options))

        if self._background is not None:
            self._background.report(save.tag, ranks.global_rank, f"cannot write {file} on {disks.node}", write)
            return save
        if unfinished:
            # Rank 0 then writes the main file while its own goes to the disk.
            can_stage = self._can_stage(file, storage_options)
            finish = _staged(state, file, ExitStack()) if can_stage else _run_and_defer_error(write)
            return save._replace(agree=lambda: disks.agreed(f"cannot write {file}", finish))
        disks.agreed(f"cannot write {file}", write)
        return save

    def _begin_save(self, disks: Disks, path: Any, step: int, own: State) -> tuple[Save, bool]:
        """Agree on the path and the tag of a save. Return it, and whether all files are worth references. Collective."""
        ranks = self.ranks
        # The last save must be complete before any files are removed.
        whole_files.finish(ranks.checkpoint_io)
        removed = self._take_removed()
        if ranks.global_rank == 0:
            replica_files.announce(path)
        proposal = _SaveProposal(
            location=(str(path), own_paths.bases()),
            tag=self.saves.new(step),
            removed=removed,
            found=self._found(self.paths.here(path)),
            is_large=whole_files.keeps_everything(ranks.checkpoint_io) and references.worth_it(own),
        )
        proposals = disks.gather_records(proposal)
        # Even the paths may differ between ranks, because a name may contain metrics.
        first = proposals[min(proposals)]
        path = self._translate(path, *first.location)
        self._remove_here(first.removed, path)
        if ranks.global_rank == 0:
            gone = {tag for _, tag in removed}
            found = [tag for each in proposals.values() for tag in each.found if tag not in gone]
            self._orphans.add(path, self.saves.are_own(found), self._is_searchable(path))
        save = Save(path, first.tag, complete=len(proposals) == ranks.world_size, ranks=tuple(proposals))
        return save, all(each.is_large for each in proposals.values())

    def _found(self, path: str) -> list[str]:
        with warns_on_error(f"earlier files of {path} stay"):
            return replica_files.saves(path)
        return []

    def agree_on_path(self, path: Any) -> str:
        """Return the path on this machine of a checkpoint without files of the ranks. Collective."""
        location = self.writers().from_first((str(path), own_paths.bases()))
        return self._translate(path, *location)

    def _translate(self, own: Any, first: str, first_bases: list[str]) -> str:
        self.paths.learn(os.path.dirname(first), os.path.dirname(str(own)), first_bases)
        return self.paths.here(first)

    def commit(self, save: Save, write_main: Callable[[], None]) -> None:
        """Write the main file, and only then remove the saves that it replaces from every disk. Collective.

        Raises:
            OSError: the main file cannot be written; the checkpoint before stays.
        """
        ranks = self.ranks

        def write_and_judge() -> _Removals:
            # If the run has failed, ranks could not agree on this save, so the files of the one before stay.
            if ranks.global_rank > 0 or ranks.interrupted:
                write_main()
                return []
            with self._orphans.giving_up(save.path):
                write_main()
            self._orphans.add(save.path, [save.tag], self._is_searchable(save.path))
            # A main file that is still being written has replaced nothing yet.
            return [] if whole_files.in_background(ranks.checkpoint_io) else self._take_orphans()

        removed = self.writers().agreed_on(f"cannot write {save.path}", write_and_judge)
        if not ranks.interrupted:
            self._committed.add(save.path)
            self.commits += 1
            self._remove_here(removed, None)

    def _is_searchable(self, path: str) -> bool:
        return whole_files.keeps_everything(self.ranks.checkpoint_io) and whole_files.is_local(path)

    def _can_stage(self, path: str, options: Any) -> bool:
        """Return whether this is rank 0, and can give a file its name some time after it has written it."""
        has_usual_plugin = type(self.ranks.checkpoint_io) is whole_files.WholeFiles and options is None
        return self.ranks.global_rank == 0 and has_usual_plugin and whole_files.is_local(path)

    def commit_state(self, save: Save, main: State, write: Callable[[State, Any], None], options: Any) -> None:
        """:meth:`commit` with the contents of the main file, which gets its name when the files of all ranks are complete."""
        background = self._background
        io = whole_files.direct(self.ranks.checkpoint_io)
        if save.agree is not None and self._can_stage(save.path, options):
            self._commit_staged(save, save.agree, main)
            return

        def write_main() -> None:
            if background is None:
                self.write_alone(main, save.path, write)
            elif self.ranks.global_rank == 0:
                state = snapshot(main)
                background.after(save.tag, save.ranks, lambda: io.save_checkpoint(state, save.path, options))

        if save.agree is not None:
            save.agree()
        self.commit(save, write_main)

    def _commit_staged(self, save: Save, agree: Callable[[], None], main: State) -> None:
        """Write the main file while the other ranks write theirs: on own disks they have more to write than rank 0 had."""
        with ExitStack() as stack:
            rename = _staged(tensors.separated(main), save.path, stack)
            agree()
            self.commit(save, rename)

    def write_alone(self, main: State, path: Any, write: Callable[[State, Any], None]) -> None:
        """Write a main file that may hold views of live tensors."""
        if whole_files.in_background(self.ranks.checkpoint_io) and self.ranks.global_rank == 0:
            # Training continues during the write.
            write(snapshot(main), path)
        else:
            write(tensors.separated(main), path)

    def after_saves(self, action: Callable[[], None]) -> None:
        """Run an action when the last save is complete: now, or in the background unless that save fails."""
        if self._background is None:
            action()
        else:
            self._background.run(action)

    def wait(self) -> None:
        """Wait for this rank's part of the saves in the background."""
        background, self._background = self._background, None
        if background is not None:
            whole_files.finish(background.io)

    def remove(self, path: Any, remove_main: Callable[[], None], now: bool) -> None:
        """Remove a checkpoint with those files of the ranks that no other checkpoint needs. Not collective.

        Args:
            path: Path of the main file.
            remove_main: Removes it.
            now: Whether every rank removes its files at once. Otherwise rank 0 decides, and other disks follow at the next save
                or :meth:`sweep`: callbacks that rank a metric of their own may keep different checkpoints on each rank.
        """
        here = self.paths.here(path)
        self._committed.discard(here)
        if not now and self.ranks.global_rank > 0:
            remove_main()
            return
        is_searchable = self._is_searchable(here)
        has_vanished = is_searchable and not now and not whole_files.exists(here)
        self._orphans.add(here, replica_files.saves(here), is_searchable)
        with self._orphans.giving_up(here, unseen=now):
            remove_main()
        removed = self._take_orphans(here)
        # Shards on other disks may belong to a folder that was renamed on this one.
        if not has_vanished:
            removed.append((here, None))
        self._remove_here(removed, None)
        if not now:
            self._removed += removed

    def sweep(self) -> None:
        """Remove from all disks what rank 0 has removed since the last save. Collective."""
        self._background = None
        whole_files.finish(self.ranks.checkpoint_io)
        removed = self.writers().from_first(self._take_removed())
        self._remove_here(removed, None)

    def _take_removed(self) -> _Removals:
        removed, self._removed = self._removed, []
        return removed + self._take_orphans()

    def _take_orphans(self, only_at: str | None = None) -> _Removals:
        removed: _Removals = list(self._orphans.take(only_at))
        if self._orphans.vanished and not self._has_told_of_vanished:
            self._has_told_of_vanished = True
            rank_zero_info(
                f"{self._orphans.vanished} is gone, so its replicas are removed, as will be those of further checkpoints that "
                "stay away. To keep them, move the folder .replicas along with a checkpoint."
            )
        return removed

    def _remove_here(self, removed: _Removals, written: str | None) -> None:
        """Carry out removals on this rank's disk. The folder of the checkpoint ``written`` stays, since ranks write into it now."""
        for named, tag in removed:
            path = self.paths.here(named)
            with warns_on_error(f"files of {path} cannot be removed"):
                replica_files.remove(path, [] if tag is None else [tag], keep_folder=path == written)
                if tag is None and self.remove_more is not None:
                    self.remove_more(path)


@contextmanager
def warns_on_error(what: str) -> Iterator[None]:
    """Turn the error of a removal into a warning: nothing is lost, and other ranks would wait for one that raises."""
    try:
        yield
    except OSError as error:
        warnings.warn(f"{what}: {first_line(error)}", stacklevel=1)


def _run_and_defer_error(action: Callable[[], object]) -> Callable[[], None]:
    """Run an action now. Return a function that raises its error, if any, so that all ranks can learn of it later."""
    errors: list[Exception] = []
    try:
        action()
    except Exception as error:
        errors.append(error)

    def raise_if_failed() -> None:
        if errors:
            raise errors.pop()

    return raise_if_failed


def _staged(state: State, path: str, stack: ExitStack) -> Callable[[], None]:
    """Write a file now. Return a function that gives it its name, or raises the error of the write."""
    raise_if_failed = _run_and_defer_error(lambda: stack.enter_context(whole_files.staged(state, path)))

    def rename() -> None:
        raise_if_failed()
        stack.close()

    return rename


def stamped(state: State, tag: str) -> State:
    """The contents of a rank's file, with the name of its save and its format."""
    return {**state, STAMP: {"save": tag, "format": FORMAT}}
