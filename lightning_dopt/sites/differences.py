"""A large model returns from training alone as its difference from the run's model, in a few bits and without momentum.

All sites add a share of that difference to their anchors. So the rounds that close during its upload keep their whole effect.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import IO, Any

import torch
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


def nbytes(values: int) -> int:
    """Return the size of a difference."""
    return round(values * compact.bytes_per_value(BITS))


def total(fragment: FlatFragment, files: Iterable[tuple[IO[bytes], float]]) -> dict[str, Any]:
    """Return the content of the file for a weighted sum of differences, in the bits of the finest. Close their files."""
    values = torch.zeros(fragment.numel, dtype=fragment.dtype, device="cpu")
    bits = BITS
    for file, factor in files:
        with file:
            stored = trees.read(file)
        for field in fragment.fields:
            entry = stored[field.name]
            field.of(values).add_(compact.unpacked(entry), alpha=factor)
            if isinstance(entry, dict):
                bits = max(bits, entry["packed bits"])
    return {field.name: compact.roughly(field.of(values), bits) for field in fragment.fields}


def together(offers: Sequence[Offer]) -> Sequence[Offer]:
    """Give models their shares in one mean. Each offer has the share for a mean with the run's model alone."""
    samples = sum(offer.samples_alone for offer in offers)
    if len(offers) < 2 or not samples:
        return offers
    of_run = fmean(offer.samples_alone * (1 / offer.share - 1) for offer in offers)
    shared = []
    for offer in offers:
        share = offer.samples_alone / (samples + of_run)
        shared.append(replace(offer, share=share, corrections=_scaled(offer.corrections, share / offer.share)))
    return shared


def in_turn(offers: Sequence[Offer]) -> list[Term]:
    """Return the factors with which whole models get their shares, if they are averaged in one after the other."""
    found = []
    for place, offer in enumerate(offers):
        rest = 1.0 - sum(later.share for later in offers[place + 1 :])
        found.append(Term(offer.site, offer.model, offer.share / max(rest, offer.share)))
    return found


def terms(offers: Iterable[Offer]) -> list[Term]:
    """Return the stored differences that the merge of some offers adds, each once."""
    factors: dict[tuple[str, int], float] = defaultdict(float)
    for offer in offers:
        for site, model, factor in (Term(offer.site, offer.model, offer.share), *offer.corrections):
            factors[site, model] += factor
    return [Term(site, model, factor) for (site, model), factor in factors.items()]


def corrections(merges: Iterable[Record], share: float) -> tuple[Term, ...]:
    """Return the terms that make a mean of a merge, although other ``merges`` have followed the taking of its difference.

    When a host comes back, all sites take their differences from the same model. Without these terms they would add up.
    """
    return _scaled(terms(offer for record in merges for offer in record.merged), -share)


def _scaled(summands: Iterable[Term], factor: float) -> tuple[Term, ...]:
    return tuple(term._replace(factor=factor * term.factor) for term in summands)


def _minus(own: Tensor, shared: Tensor) -> Tensor:
    shared = shared.to(own.device)
    # Both may have the same infinities, as in masks.
    return (own - shared).masked_fill_(own == shared, 0.0)
