"""A large model returns from training alone as its difference from the run's model, in a few bits and without momentum.

All sites add a share of that difference to their anchors. So the rounds that close during its upload keep their whole effect.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import IO, Any

from torch import Tensor

from lightning_dopt_command.store.log import Offer, Record, Term

from . import compact, trees
from .anchors import Anchor, norm_of, on_host
from .fragments import FlatFragment

BITS = 4
FINE_BITS = 8
"""For a model that replaces the run's, or that will not be trained further."""


def of(own: Anchor, shared: Anchor, bits: int) -> dict[str, Any]:
    """Return the content of the file for one fragment. Buffers are sent as values, as in a round."""
    if own.fragment.buffers:
        return own.shared()
    return {
        field.name: compact.roughly(_minus(field.of(own.values), field.of(shared.values)), bits)
        for field in own.fragment.fields
    }


def add(anchor: Anchor, file: IO[bytes], factor: float) -> None:
    """Add a multiple of the difference in a file to the parameters of an anchor."""
    stored = trees.read(file)
    for field in anchor.fragment.fields:
        with on_host(field.of(anchor.values)) as values:
            values.add_(compact.unpacked(stored[field.name]), alpha=factor)


def distance(own: Mapping[FlatFragment, Anchor], shared: Mapping[FlatFragment, Anchor]) -> float:
    """Return the distance between the parameters of two models."""
    norms = []
    for fragment, anchor in own.items():
        if not fragment.buffers:
            norms.append(norm_of(_minus(anchor.values, shared[fragment].values)))
    return math.hypot(*norms)


def terms(offer: Offer) -> list[Term]:
    """Return the stored models that the merge of a returning site reads, its own first."""
    return [Term(offer.site, offer.model, offer.share), *(Term(*term) for term in offer.corrections)]


def corrections(merges: Iterable[Record], share: float) -> tuple[Term, ...]:
    """Return the terms that make a mean of a merge, although other ``merges`` have followed the taking of its difference.

    When a host comes back, all sites take their differences from the same model. Without these terms they would add up.
    """
    factors: dict[tuple[str, int], float] = defaultdict(float)
    for record in merges:
        assert record.merged is not None
        for term in terms(record.merged):
            factors[term.site, term.model] -= share * term.factor
    return tuple(Term(site, model, factor) for (site, model), factor in factors.items())


def _minus(own: Tensor, shared: Tensor) -> Tensor:
    shared = shared.to(own.device)
    # Both may have the same infinities, as in masks.
    return (own - shared).masked_fill_(own == shared, 0.0)
