"""Notice that gossip with Adam has different data on its ranks, from the messages that they exchange anyway.

With equal data, mixing pulls a replica in a new direction each time. With its own data, it keeps undoing the same steps.
"""

from __future__ import annotations

import warnings

import torch
from torch import Tensor

from lightning_dopt._utils import later
from lightning_dopt.combine import Mixing
from lightning_dopt.engine.variates.evidence import SAMPLE
from lightning_dopt.plan import Plan

WINDOW, EVERY, LAST = 6, 48, 2000
"""So many pulls are added up in every so many steps, up to the last. Adam's momentum forgets its noise in between."""
THRESHOLD = 0.25
"""The cosine of successive sums from which the data differ, if two in a row have it."""


class GossipPull:
    """Watches a sample of one lane, and warns once. It never waits for an accelerator."""

    def __init__(self) -> None:
        self._sent: Tensor | None = None
        self._pulls: list[Tensor] = []
        self._earlier: Tensor | None = None
        self._in_a_row = 0

    @staticmethod
    def suits(plan: Plan) -> bool:
        """Return whether a plan is plain gossip in every step, which gradient tracking could replace."""
        syncs = plan.between_replicas().syncs
        if len(syncs) != 1 or plan.corrections:
            return False
        (sync,) = syncs
        is_plain = (
            sync.signal == "value" and sync.outer is None and sync.codec.exact and isinstance(sync.combine, Mixing)
        )
        return is_plain and sync.what.slot == "parameters" and sync.when.period == 1

    def before_send(self, weights: Tensor, step: int) -> None:
        """Note the weights that leave."""
        is_due = step % EVERY >= EVERY - WINDOW and step < LAST and self._in_a_row < 2
        self._sent = _sample(weights) if is_due else None

    def received(self, mixed: Tensor) -> None:
        """Compare them with the result of the mixing."""
        if self._sent is None:
            return
        self._pulls.append(_sample(mixed) - self._sent)
        if len(self._pulls) < WINDOW:
            return
        earlier, self._earlier = self._earlier, torch.stack(self._pulls).sum(0)
        self._pulls = []
        if earlier is not None:
            later.read(torch.cosine_similarity(earlier, self._earlier, dim=0, eps=1e-20).view(1), self._judge)

    def _judge(self, cosine: list[float]) -> None:
        self._in_a_row = self._in_a_row + 1 if cosine[0] > THRESHOLD else 0
        if self._in_a_row == 2:
            warnings.warn(
                "gossip: the ranks seem to have different data, on which gossip with Adam can end far behind DDP; use gradient "
                "tracking, as in ReplicaStrategy(plan=plans.gradient_tracking(codec=Int8())), which sends half the bytes",
                stacklevel=1,
            )


def _sample(weights: Tensor) -> Tensor:
    return weights[:: len(weights) // SAMPLE | 1].to(torch.float32, copy=True)
