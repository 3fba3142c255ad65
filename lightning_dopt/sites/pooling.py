"""The settings of a pooled step travel in the notes of offers, since sites apply a round at different steps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain, repeat

from lightning_dopt.outer.pooled import TensorStep
from lightning_dopt_command.store.log import NUMBER_LIMIT, Offer, Record

NOTE = "pooled"


def with_steps(offer: Offer, steps: Iterable[TensorStep]) -> Offer:
    """Add the distinct settings to an offer, and a character for each tensor that chooses among them."""
    rounded = [(float(f"{size:.6g}"), float(f"{decay:.6g}"), int(by_element)) for size, decay, by_element in steps]
    distinct = sorted(set(rounded))
    choices = "".join(chr(ord("0") + distinct.index(step)) for step in rounded)
    return replace(offer, notes={**(offer.notes or {}), NOTE: [distinct, choices]})


def steps_in(record: Record) -> Iterator[TensorStep]:
    """Return the settings of the site that has taken the most steps. A faulty site's note is passed over."""
    for offer in sorted(record.counted, key=lambda offer: (-offer.step, -offer.steps)):
        with suppress(LookupError, TypeError, ValueError):
            distinct, choices = (offer.notes or {})[NOTE]
            steps = [TensorStep(*distinct[ord(choice) - ord("0")]) for choice in choices]
            if all(0 <= step.size < NUMBER_LIMIT and 0 <= step.decay <= 1 for step in steps):
                return chain(steps, repeat(TensorStep()))
    return repeat(TensorStep())
