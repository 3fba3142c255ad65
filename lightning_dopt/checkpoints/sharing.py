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
        """Return the digests of the files of a save that come before this rank's on its disk. Collective.

        Args:
            disks: All ranks.
            path: Path of the main file.
            tag: Names the save.
            own: Contents of this rank's file.
            main: On rank 0, the digests of the main file.
        """
        rank, firsts = disks.ranks.global_rank, self._first_ranks(disks, path, tag)
        together = [other for other in sorted(firsts) if firsts[other] == firsts[rank]]
        if len(set(firsts.values())) == len(firsts):
            return {MAIN: main} if rank == 0 else {}
        offered = {MAIN: sorted(main)} if rank == 0 else {}
        offered[rank] = sorted(own.digests.difference(main))
        offers = disks.gather(offered if rank != together[-1] else {})  # only higher ranks refer to a file
        if len(together) == 1:
            return {MAIN: main} if rank == 0 else {}
        found = {source: keys for other in together for source, keys in offers.get(other, {}).items()}
        return {source: keys for source, keys in found.items() if source < rank}

    def _first_ranks(self, disks: Disks, path: str, tag: str) -> dict[int, int]:
        """:func:`first_ranks`, with marks in the folder of the first save."""
        if not disks.together:
            return {disks.ranks.global_rank: disks.ranks.global_rank}
        known = os.path.dirname(path)
        if known not in self._firsts:
            self._firsts[known] = first_ranks(disks, f"{replica_files.folder(path, tag)}/ranks")
        return self._firsts[known]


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
