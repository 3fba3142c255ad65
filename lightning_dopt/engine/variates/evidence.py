"""Tell from a sample of the messages whether the data of this replica differ from those of the others.

With equal data, a replica departs from the mean by noise, in a new direction each time. With its own data it keeps a direction.
That takes many rounds to show. Different classes show in the first one, in which replicas pull a classifier opposite ways.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.flat.slots import Field

SAMPLE = 2048
"""Elements of a message that are compared. A model with fewer needs more rounds for the same evidence."""
LAG = 32
"""Steps between two departures that are compared. The inner momentum has forgotten the first by then."""
THRESHOLD = 0.2
"""The mean cosine of departures above which the data differ."""
FIRST_STEPS = 64
"""Steps in which equal data move a classifier one way. Later on, noise can make the changes of replicas oppose each other."""
_STANDARD_ERRORS = 4.0
_LEAST_OPPOSITION = 0.05
"""The mean cosine of a classifier's rows must be below zero by so many standard errors, and by this."""
_RATE = 0.125
"""Weight of the newest cosine in that mean, which begins at zero."""
_TINY = 1e-30


def places_in(fields: Sequence[Field]) -> Tensor:
    """Return the indices of a sample of these tensors in their message, in ascending order."""
    generator = torch.Generator().manual_seed(0)
    total = sum(field.numel for field in fields)
    places = [torch.empty(0, dtype=torch.int64, device="cpu")]
    for field in fields:
        count = math.ceil(SAMPLE * field.numel / total)
        places.append(field.offset + torch.randint(field.numel, (count,), generator=generator, device="cpu"))
    distinct: Tensor = torch.unique(torch.cat(places))
    return distinct


def opposes(classifier: Field, own: Tensor, mean: Tensor, weight: float) -> Tensor:
    """Return whether a replica has moved a classifier against the other replicas, by more than chance would.

    Args:
        classifier: The weight of the output layer, with a row for each class.
        own: The replica's message as the others have decoded it.
        mean: The mean message.
        weight: The replica's weight in that mean.
    """
    own = classifier.of(own).float()
    others = classifier.of(mean).float() - weight * own
    cosines = (own * others).sum(1) / (own.norm(dim=1) * others.norm(dim=1) + _TINY)
    standard_error = cosines.std() / math.sqrt(len(cosines))
    return cosines.mean() < -(_STANDARD_ERRORS * standard_error).clamp(min=_LEAST_OPPOSITION)


class Evidence:
    """The mean cosine between a replica's departures from the mean message. It never waits for an accelerator."""

    def __init__(self) -> None:
        self.cosine = torch.zeros((), dtype=torch.float32, device="cpu")
        self._departures: dict[str, list[Tensor]] = {}

    def add(self, fragment: str, own: Tensor, mean: Tensor, steps: int) -> None:
        """Take the samples of the own and the mean message of a fragment, from a round of so many steps."""
        # The devices of a machine each shape some tensors, and send zeros for the others.
        mean = mean * (own != 0)
        # A faster replica moves further along the mean, which says nothing about its data.
        departure = own - mean * (own.dot(mean) / (mean.dot(mean) + _TINY))
        departure = (departure / (departure.norm() + _TINY)).nan_to_num().float()

        rounds = max(2, math.ceil(LAG / steps))
        earlier = self._departures.get(fragment, [])[-rounds:]
        if len(earlier) == rounds:
            cosine = departure.dot(earlier[0].to(departure.device))
            # A fragment with few weights has a noisy cosine.
            rate = _RATE * min(1.0, 2 * len(own) / SAMPLE)
            self.cosine = self.cosine * (1.0 - rate) + cosine * rate
        self._departures[fragment] = [*earlier, departure][-rounds:]

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        return {"cosine": self.cosine, "departures": dict(self._departures)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from saved state."""
        self.cosine = state["cosine"].cpu()
        self._departures = dict(state["departures"])
