"""Places in Lightning's loops where all ranks synchronize; ranks at different places would wait for each other for ever."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from lightning_dopt.comm import SyncError
from lightning_dopt.processes.rendezvous import own_pace


class Place(IntEnum):
    """A place where all ranks synchronize."""

    BATCH = 0
    VALIDATION = 1
    EPOCH = 2
    END = 3

    def at(self, step: int) -> int:
        """This place after ``step`` optimizer steps, as one number."""
        return _KINDS * step + int(self)

    @classmethod
    def of(cls, number: int) -> Place:
        """The place in a number that :meth:`at` has returned."""
        return cls(number % _KINDS)


_KINDS = 8
_WORDS = {
    Place.BATCH: "before another batch",
    Place.VALIDATION: "at validation",
    Place.EPOCH: "at the end of its epoch",
    Place.END: "at the end of training",
}


def refuse_places(places: Sequence[int]) -> None:
    """Check that all ranks are at the same place.

    Args:
        places: The result of :meth:`Place.at` for each rank.

    Raises:
        SyncError: the ranks are at different places.
    """
    if len(set(places)) == 1:
        return
    ranks_at: dict[int, list[int]] = {}
    for rank, place in enumerate(places):
        ranks_at.setdefault(place, []).append(rank)
    texts = []
    for place, ranks in ranks_at.items():
        steps = place // _KINDS
        texts.append(f"rank(s) {', '.join(map(str, ranks))} {_WORDS[Place.of(place)]} after {steps} steps")
    raise SyncError(
        f"ranks are out of step: {'; '.join(texts)}. Give all ranks the same number of batches, or use {own_pace()}; "
        "if your code sets trainer.should_stop, set it on all ranks in the same step"
    )
