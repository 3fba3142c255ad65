"""The ranks on one disk agree which of them stores a tensor, and find it again; see :mod:`.references`."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress

from lightning_dopt.checkpoints import replica_files, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.references import MAIN, Contents


class SharedDisks:
    """Finds out which ranks see each other's files, once for each folder."""

    def __init__(self) -> None:
        self._firsts: dict[str, dict[int, int]] = {}

    def sources(
        self, disks: Disks, path: str, tag: str, own: Contents, main: Collection[int]
    ) -> dict[int, Collection[int]]:
        """Return the hashes of the files of a save that come before this rank's on its disk. Collective.

        Args:
            disks: All ranks.
            path: Path of the main file.
            tag: Names the save.
            own: Contents of this rank's file.
            main: On rank 0, the hashes of the main file.
        """
        rank = disks.ranks.global_rank
        firsts = self._first_ranks(disks, path, tag)
        only_main: dict[int, Collection[int]] = {}
        if rank == 0:
            only_main[MAIN] = sorted(main)
        each_has_own_disk = len(set(firsts.values())) == len(firsts)
        if each_has_own_disk:
            return only_main

        on_this_disk = [other for other in sorted(firsts) if firsts[other] == firsts[rank]]
        offered: dict[int, Collection[int]] = {}
        # Only higher ranks refer to a file, so the last rank of a disk offers nothing.
        if rank != on_this_disk[-1]:
            offered = {**only_main, rank: sorted(own.digests.difference(main))}
        # A rank that is alone on its disk must take part, too.
        offers = disks.gather(offered)
        if len(on_this_disk) == 1:
            return only_main

        sources: dict[int, Collection[int]] = {}
        for other in on_this_disk:
            sources |= {source: keys for source, keys in offers.get(other, {}).items() if source < rank}
        return sources

    def _first_ranks(self, disks: Disks, path: str, tag: str) -> dict[int, int]:
        """:func:`first_ranks`, with marks in the folder of the first save."""
        if not disks.together:
            return {disks.ranks.global_rank: disks.ranks.global_rank}
        parent = os.path.dirname(path)
        if parent not in self._firsts:
            self._firsts[parent] = first_ranks(disks, f"{replica_files.folder(path, tag)}/ranks")
        return self._firsts[parent]


def first_ranks(disks: Disks, folder: str) -> dict[int, int]:
    """Return for each rank the first one on its disk: all leave a mark in a new folder, and look for the others. Collective."""
    rank = disks.ranks.global_rank
    if not disks.together:
        return {rank: rank}
    with suppress(OSError):  # writing the file will say why
        whole_files.touch(f"{folder}/{rank}")
    disks.gather(None)  # a barrier: all marks exist before any rank lists them
    seen = [rank]
    with suppress(OSError):
        seen += [int(name) for name in whole_files.names(folder) if name.isdigit()]
    firsts = disks.gather(min(seen))  # also a barrier, before the marks are removed
    with suppress(OSError):
        whole_files.discard(folder)
    return firsts
