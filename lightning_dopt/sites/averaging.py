"""Whether the sites of a round read one mean instead of all changes, and which of them compute it. No communication.

Each machine uploads its own change. While the changes of all others are smaller than one mean, it downloads those. From then
on, the best-connected machine downloads all changes and stores their mean in four bits. The others download only that, which is
about half a byte for each weight in a round, however many machines there are.

The host's own machine computes the mean if it trains, since nothing that it reads crosses a link. Otherwise the machines with
the fastest uploads do. If their lines are alike, each computes a slice of the mean. If a machine dies meanwhile, the others
take its slices over.

If the machines correct for different data, the mean has two more bytes for each corrected weight, since its rounding would add
up in that correction. These are usually the weights of the last layer. The forecast leaves those bytes out.

With ``averaging="pieces"``, the mean has 4 bits, or 8 for finer compressed changes.
"""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median_low

from lightning_dopt_command.store.log import Offer

from . import closing, remainders
from .layout import Round
from .member import Member

FASTER = 4.0
"""A site averages nothing if another uploads this many times as fast."""
SECOND_HOP = 1 / 16
"""The bytes that a mean must save to make up for its further requests, in units of :attr:`Member.small_bytes`."""


def averagers(member: Member, offers: Iterable[Offer]) -> tuple[int, ...]:
    """Return the numbers of the sites that should compute the means; none if all share that work.

    Args:
        member: This site.
        offers: Offers that have come on time, with their upload speeds.
    """
    able = [offer for offer in offers if offer.upload and not offer.problem]
    if not able:
        return ()
    # Nothing that this one reads or writes crosses a link.
    if member.client.store.pushes and (at_host := [offer for offer in able if offer.name == member.founder]):
        return (at_host[0].number,)
    least = max(offer.upload for offer in able) / FASTER
    if median_low(offer.upload for offer in able) >= least:
        return ()
    return tuple(sorted({offer.number for offer in able if offer.upload >= least}))


def uses_means(member: Member, due: Round, sites: int, has_averagers: bool, offers: Iterable[Offer] = ()) -> bool:
    """Return whether a round with so many changes has means. Its ``offers``, once they are known, may ask for larger ones."""
    options = member.options
    # Sites race to create a mean, which the store of a named closer cannot decide.
    if options.closer is not None:
        return False
    precise = remainders.wanted(offers, due.fragments)
    mean_bytes = sum(piece.mean_bytes + remainders.nbytes(piece, precise) for piece in due.pieces)
    if options.averaging == "auto" and has_averagers and sites <= closing.MANY:
        return pays(sites, due.nbytes, mean_bytes, SECOND_HOP * member.small_bytes)
    return closing.uses_means(options.averaging, sites, len(due.pieces), due.nbytes, mean_bytes)


def pays(sites: int, message_bytes: float, mean_bytes: float, second_hop: float) -> bool:
    """Return whether a mean saves time, if the site that computes it has a far better link than its readers."""
    return (sites - 1) * message_bytes > mean_bytes + second_hop
