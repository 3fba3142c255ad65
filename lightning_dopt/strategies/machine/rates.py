"""Describe the learning rates of a machine, so that the run can tell a schedule from a machine that has gone wrong."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import replace

from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt.sites.features.base import SiteFeature
from lightning_dopt.sites.fragments import FlatFragment
from lightning_dopt_command.store.log import Offer


class EpochRates(SiteFeature):
    """Compares the learning rates of machines in the same epoch, by the notes of their offers.

    Rates count only once they have lasted for two steps. Others follow the step, in which machines differ.
    """

    name = "rates"
    is_told = True
    """Whether the offers have this machine's rates."""

    def __init__(self) -> None:
        self._lasting: dict[int, tuple[int, int]] = {}
        """For each epoch of this start, the step and the hash of its first lasting rates."""
        self._epoch = -1
        self._rates = 0

    def note(self, epoch: int, step: int, optimizers: Iterable[Optimizer]) -> None:
        """Take the learning rates before a step."""
        rates = _hash_of(optimizers)
        if (epoch, rates) == (self._epoch, self._rates):
            self._lasting.setdefault(epoch, (step, rates))
        self._epoch = epoch
        self._rates = rates

    @override
    def before_send(self, offer: Offer, fragments: Sequence[FlatFragment]) -> Offer:
        if self.is_told and self._rates in self._lasting.get(self._epoch, ())[1:]:
            return replace(offer, notes={**(offer.notes or {}), f"{self.name} {self._epoch}": self._rates})
        return offer

    def _of_others(self, epoch: int, after_step: int) -> list[object]:
        name = f"{self.name} {epoch}"
        offers = (each for each in self.site.head.counted if each.site != self.site.member.site)
        return [each.notes[name] for each in offers if each.notes and name in each.notes and each.reached > after_step]

    def differ_at_first_sync(self, optimizers: Iterable[Optimizer]) -> bool:
        """Compare with the record at which this machine has joined. A script may set its rates within a step."""
        others = self._of_others(self._epoch, after_step=0)
        return bool(others) and self._rates not in others and _hash_of(optimizers) not in others

    def differ(self) -> bool:
        """Compare with the last record, in the steps that this machine has taken too."""
        pairs = ((own, self._of_others(epoch, step)) for epoch, (step, own) in self._lasting.items())
        return any(others and own not in others for own, others in pairs)


def plain_rates(optimizers: Iterable[Optimizer]) -> list[float]:
    """Return the learning rates of all groups, except tensors, which would have to be read from their device."""
    rates = (group.get("lr") for optimizer in optimizers for group in optimizer.param_groups)
    return [rate for rate in rates if isinstance(rate, float | int)]


def _hash_of(optimizers: Iterable[Optimizer]) -> int:
    return zlib.crc32(" ".join(f"{rate:g}" for rate in plain_rates(optimizers)).encode())


def scheduled_share(optimizers: Iterable[Optimizer]) -> float:
    """Return the root mean square, over all weights, of the learning rate as a share of the configured one.

    Frozen weights count as 0. So do those with a rate above the configured one, which no warm-up explains.
    """
    squares = 0.0
    count = 0
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            count += sum(parameter.numel() for parameter in group["params"])
            configured = group.get("max_lr") or group.get("initial_lr") or getattr(optimizer, "defaults", {}).get("lr")
            if not configured or group.get("lr") is None:
                continue
            share = float(group["lr"]) / float(configured)
            if share <= 1.01:  # schedulers multiply step by step, and end a little off
                trained = (each for each in group["params"] if each.requires_grad)
                squares += share**2 * sum(parameter.numel() for parameter in trained)
    return float(f"{math.sqrt(squares / max(count, 1)):.3g}")
