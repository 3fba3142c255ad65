"""Notice that gossip with Adam or an outer step has different data on its ranks, from the messages that they exchange anyway.

With equal data, mixing pulls a replica in a new direction each time. With its own data, it keeps undoing the same steps.
It also does so in the rows of rare tokens or classes, which Adam scales differently on each rank. So tables and heads are left
out, and most of the other tensors must agree.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from statistics import fmean, median_low

import torch
from torch import Tensor

from lightning_dopt._utils import later
from lightning_dopt.combine import Mixing
from lightning_dopt.engine.variates.evidence import SAMPLE
from lightning_dopt.flat.slots import Field, Lane
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.plan import Plan

WINDOW, EVERY, LAST = 6, 48, 2000
"""The pulls of so many steps are added up in every so many steps, up to the last. Momentum forgets its noise between."""
THRESHOLD = 0.25
"""The cosine of successive sums that counts as evidence, as the median over the tensors."""
ENOUGH = 1.2
"""The data differ once such cosines in a row add up to this."""
_FEWEST_WEIGHTS = 256
"""A smaller tensor would have a noisy cosine."""
_MOST_TENSORS = 8


class GossipPull:
    """Watches a sample of one lane, and warns once. It never waits for an accelerator."""

    def __init__(self, fields: Sequence[Field], device: torch.device, plan: Plan) -> None:
        # An outer step enlarges the harm, so there a few tensors may outweigh the others.
        self._summarize = fmean if plan.outer_step else median_low
        self._rounding = 0.0 if plan.syncs[-1].codec.exact else 1 / 127
        self._period = period = plan.syncs[-1].when.period or 1
        self._window = max(1, WINDOW // period)
        self._every = max(2, EVERY // period)
        generator = torch.Generator().manual_seed(0)
        shape = (SAMPLE // len(fields),)
        places = [f.offset + torch.randint(f.numel, shape, generator=generator, device="cpu") for f in fields]
        self._places = torch.stack(places).to(device)
        self._sent: Tensor | None = None
        self._pulls: list[Tensor] = []
        self._earlier: Tensor | None = None
        self._evidence = 0.0

    @classmethod
    def of(cls, lane: Lane, sender: Sender, plan: Plan) -> GossipPull | None:
        """Watch a lane, if it has tensors that can tell."""
        dense = [field for field in lane.fields if sender.role(field.name) not in ("table", "head")]
        large = [field for field in dense if field.numel >= _FEWEST_WEIGHTS]
        if not large or not (sender.inner == "adam" or plan.outer_step):
            return None
        # Different labels show most in the last layers.
        return cls(large[-_MOST_TENSORS:], lane.live.device, plan)

    @staticmethod
    def suits(plan: Plan) -> bool:
        """Return whether a plan is gossip that gradient tracking could replace: in every step, or with an outer step."""
        syncs = plan.between_replicas().syncs
        if plan.outer_step:
            return True
        if len(syncs) != 1 or plan.corrections:
            return False
        (sync,) = syncs
        is_plain = (
            sync.signal == "value" and sync.outer is None and sync.codec.exact and isinstance(sync.combine, Mixing)
        )
        return is_plain and sync.what.slot == "parameters" and sync.when.period == 1

    def before_send(self, weights: Tensor, step: int) -> None:
        """Note the weights that leave."""
        is_in_window = step // self._period % self._every >= self._every - self._window
        is_due = is_in_window and step < LAST and self._evidence < ENOUGH
        self._sent = self._sample(weights) if is_due else None

    def received(self, mixed: Tensor) -> None:
        """Compare them with the result of the mixing."""
        if self._sent is None:
            return
        self._pulls.append(self._sample(mixed) - self._sent)
        if len(self._pulls) < self._window:
            return
        earlier, self._earlier = self._earlier, torch.stack(self._pulls).sum(0)
        self._pulls = []
        sizes = self._earlier.square().mean(1, keepdim=True).sqrt()
        # Weights that hardly move swap their rounded values in cycles. So pulls within a step of eight bits do not count.
        self._earlier *= sizes > self._rounding * self._sent.abs().amax(1, keepdim=True)
        if earlier is not None:
            later.read(torch.cosine_similarity(earlier, self._earlier, dim=1, eps=1e-20), self._judge)

    def _judge(self, cosines: list[float]) -> None:
        cosine = self._summarize(cosines)
        self._evidence = self._evidence + cosine if cosine > THRESHOLD else 0.0
        if self._evidence >= ENOUGH:
            warnings.warn(
                "gossip: the ranks seem to have different data, on which gossip can end far behind DDP; use gradient "
                "tracking, as in ReplicaStrategy(plan=plans.gradient_tracking(codec=Int8())), which sends half the bytes",
                stacklevel=1,
            )

    def _sample(self, weights: Tensor) -> Tensor:
        """Return a row of weights for each watched tensor."""
        return weights[self._places].float()
