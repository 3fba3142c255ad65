"""The hooks through which a feature takes part in the protocol."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor

from lightning_dopt.sites.fragments import FlatFragment, StoredPiece
from lightning_dopt_command.store.log import Offer, Record, at

if TYPE_CHECKING:
    from lightning_dopt.sites.own_copy import OwnCopy, Saved
    from lightning_dopt.sites.results import Result
    from lightning_dopt.sites.site import Site
    from lightning_dopt.sites.start import Start

Listener = Callable[[StoredPiece, Tensor], None]
"""Gets each piece of a change as the other sites decode it, in a worker thread."""


class SiteFeature:
    """The half of a feature that runs in the event loop of a site. The hooks stand in the order of their calls."""

    name: str
    """The key of its state in checkpoints."""
    site: Site

    # ------------------------------------------------------------------ join

    def describe(self, hosted: Saved | None) -> dict[str, Any]:
        """Return entries for the description of a new run, which begins from the ``hosted`` copy if there is one."""
        return {}

    async def download(self, start: Start) -> None:
        """Load what belongs to the anchors, while the run waits for this site. A silent store may interrupt that."""

    async def prepare(self, start: Start) -> None:
        """Get ready, once the anchors have come from the run or from this machine's copy."""

    def joined(self) -> None:
        """Begin, now that the site has its live weights, its step and its mode."""

    # ------------------------------------------------------------------ a round

    def before_send(self, offer: Offer, fragments: Sequence[FlatFragment]) -> Offer:
        """Return an offer, perhaps with further ``notes``. ``fragments`` is empty if it has no change."""
        return offer

    def listener(self, fragment: FlatFragment) -> Listener | None:
        """Return a function that wants the change of a fragment."""
        return None

    async def attachments(self, offer: Offer, fragments: Sequence[FlatFragment]) -> dict[str, bytes]:
        """Return objects that are uploaded beside the pieces of an offer; see :func:`attachment_key`."""
        return {}

    def downloads(self, record: Record, fragments: Sequence[FlatFragment]) -> list[Awaitable[None]]:
        """Return work that runs beside the download of a round's result."""
        return []

    async def after_record(self, result: Result) -> None:
        """Follow a round in which this site has sent a change, before its outer step."""

    async def after_sync(self) -> None:
        """Act after the due rounds, while training still waits."""

    def reset(self) -> None:
        """Forget what depends on the other sites: this one goes offline, or has dropped its weights."""

    # ------------------------------------------------------------------ the end, and the state

    def needs_round(self) -> bool:
        """Return whether a site that has ended must take part in a further round."""
        return False

    async def finish(self) -> None:
        """Act after the last round, before the site says goodbye."""

    async def keep(self, record: Record, copy: OwnCopy | None) -> Record:
        """Return the record for this machine's own copy of the run. Add to the ``copy``, if it may read the module."""
        return record

    def state_dict(self) -> dict[str, Any] | None:
        """Return the state for a checkpoint. It is loaded only if the run has not moved since."""
        return None

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`."""


def attachment_key(offer: Offer, name: str) -> str:
    """Return the key of an object that belongs to an offer, and is deleted with its pieces."""
    return at("data", offer.step, offer.site, name)
