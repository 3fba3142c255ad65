"""A site as a member of its run: its name in the store, and the layout on which all sites agree."""

from __future__ import annotations

from dataclasses import dataclass, field

from torch import Tensor

from . import anchors
from .client import Busy
from .fragments import StoredPiece
from .joining import RunEntry
from .layout import Layout
from .log import Offer, OfferKey, at
from .snapshots import Blob, needed

Messages = dict[OfferKey, dict[int, Tensor]]
"""Messages by offer, and by piece."""


@dataclass
class Member(RunEntry):
    """A site with the model of its run."""

    layout: Layout
    start: int
    """The step of the run's first record."""
    ended_before: set[str] = field(default_factory=set)
    """The sites that had ended when this one joined, while it still waits for them."""
    ended: set[int] = field(default_factory=set)
    """Numbers of the ended sites that ``min_sites`` did not wait for in the last check."""
    link: Busy = field(default_factory=Busy)
    """The time in which pieces of offers travel to or from this site."""
    returned_models: dict[int, list[Blob]] = field(default_factory=dict)
    """The model that this site has last uploaded after training alone, by the step in its key."""

    @property
    def site(self) -> str:
        """The name of this site in keys and records."""
        return f"{self.number}-{self.token}"

    async def message(self, offer: Offer, piece: StoredPiece) -> Tensor:
        """Download a piece of an offer.

        Raises:
            DamagedError: the piece is missing or damaged.
        """
        with self.link.during():
            content = await needed(self.client, at("data", offer.step, offer.site, piece.number))
        return anchors.message_of(content, piece.of(offer).nbytes)
