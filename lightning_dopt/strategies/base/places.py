"""Places in a training loop where all ranks synchronize; ranks at different places would wait for each other for ever."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum

from lightning_dopt.comm import SyncError
from lightning_dopt.processes.rendezvous import own_pace


class Place(IntEnum):
    """A place where all ranks synchronize."""

    BATCH = 0
    VALIDATION = 1
    EPOCH = 2
    END = 3
    SAVE = 4
    RESUME = 5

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


def refuse_places(places: Sequence[int], call_at: Callable[[Place], str]) -> None:
    """Check that all ranks are at the same place.

    Args:
        places: The result of :meth:`Place.at` for each rank.
        call_at: Returns the user's call at a place, if the loop has one there.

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
        kind = Place.of(place)
        where = f"in {call_at(kind)}" if call_at(kind) else _WORDS[kind]
        texts.append(f"rank(s) {', '.join(map(str, ranks))} {where} after {place // _KINDS} steps")
    kinds = set(map(Place.of, places))
    advice = f"Give all ranks the same number of batches, or use {own_pace()}"
    if not call_at(Place.END):
        advice += "; if your code sets trainer.should_stop, set it on all ranks in the same step"
    elif len(kinds) > 1 and kinds != {Place.BATCH, Place.END}:
        advice = "Make each of these calls on all ranks, after the same number of steps"
    raise SyncError(f"ranks are out of step: {'; '.join(texts)}. {advice}")
