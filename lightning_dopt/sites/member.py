"""A site as a member of its run: its name in the store, and the layout on which all sites agree."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from lightning_dopt_command.store.calendar import Calendar
from lightning_dopt_command.store.client import Busy
from lightning_dopt_command.store.log import Offer, OfferKey, Record, at

from . import anchors, compact, differences
from .fragments import StoredPiece
from .joining import RunEntry
from .layout import Layout
from .snapshots import Blob, needed

Messages = dict[OfferKey, dict[int, Tensor]]
"""Messages by offer, and by piece."""
HOME_SECONDS = 13.4
"""Seconds in which a home link, with 10 Mbit/s, uploads :attr:`Member.small_bytes`."""
NOTICEABLE = 0.5
"""Seconds for a message of one bit on a home link, from which rounds allow for links that have not been measured."""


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
    downloads: Busy = field(default_factory=Busy)
    """The time in which pieces of offers and means travel to this site."""
    downloaded: int = 0
    """Their bytes."""
    returned_models: dict[int, list[Blob]] = field(default_factory=dict)
    """The model that this site has last uploaded after training alone, by the step in its key."""
    openings: dict[int, Calendar] = field(default_factory=dict)
    """The calendar with which it has begun or continued the run, by the step of the record before."""
    unfrozen: list[Blob] = field(default_factory=list)
    """The anchors that this site asks to add. It need not download equal ones of another site."""
    frozen: Collection[str] = ()
    """The weights that have anchors, and are frozen now."""
    data: str = ""
    """A name of its training data, which the loop sets."""
    ranks: int = 1
    rate: float = 0.0
    """See :attr:`Offer.rate`."""
    small_bytes: float = math.inf
    """The size of a snapshot up to which a model travels whole. The rules for larger ones measure in this unit."""

    @property
    def may_train_offline(self) -> bool:
        """Whether it continues while the store is silent. A robust plan trusts no single site."""
        waits_for_others = not self.options.pace or self.options.min_sites > 1
        return self.options.store_decides and not (waits_for_others or self.layout.robust)

    @property
    def is_large(self) -> bool:
        """Whether whole models are kept off the link."""
        return self.layout.snapshot_bytes > self.small_bytes

    @property
    def compacts(self) -> bool:
        """Whether snapshots are compact. A plan with fixed rounds promises a result that does not depend on their times."""
        return self.is_large and self.layout.fitted and self.layout.dtype == torch.float32

    @property
    def return_bytes(self) -> int:
        """The size of a model that returns from training alone."""
        return differences.nbytes(self.layout.numel) if self.is_large else self.layout.snapshot_bytes

    @property
    def home_rate(self) -> float:
        """The upload of a home link, in bytes per second."""
        return self.small_bytes / HOME_SECONDS

    @property
    def home_transfer(self) -> float:
        """The :attr:`Offer.transfer` that is assumed for an unknown link; 0 if it does not matter."""
        if not (self.is_large and self.layout.fitted):
            return 0.0
        seconds = self.layout.numel * compact.bytes_per_value(1) / self.layout.rounds_per_period / self.home_rate
        return seconds if seconds > NOTICEABLE else 0.0

    @property
    def unmoving(self) -> tuple[str, ...]:
        """The weights that this site does not train at present."""
        without_rate = (name for fragment in self.layout.fragments for name in fragment.sender.without_rate)
        return tuple(sorted({*self.frozen, *without_rate}))

    @property
    def site(self) -> str:
        """The name of this site in keys and records."""
        return f"{self.number}-{self.token}"

    def calendar_after(self, record: Record) -> Calendar | None:
        """Return the calendar that holds after a record."""
        return self.openings.get(record.step, record.calendar)

    def with_data(self, offer: Offer) -> Offer:
        """Add to an offer what its weight follows."""
        weight = self.options.weight
        if isinstance(weight, str):
            return replace(offer, data=weight, ranks=self.ranks)
        return replace(offer, data=self.data, ranks=self.ranks, data_weight=weight or 0.0)

    async def message(self, offer: Offer, piece: StoredPiece) -> Tensor:
        """Download a piece of an offer.

        Raises:
            DamagedError: the piece is missing or damaged.
        """
        with self.link.during(), self.downloads.during():
            content = await needed(self.client, at("data", offer.step, offer.site, piece.number))
        self.downloaded += piece.of(offer).nbytes
        return anchors.message_of(content, piece.of(offer).nbytes)
