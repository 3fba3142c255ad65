"""Distributed Lion: every rank sends the signs of its own momentum, one bit per element."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.random import key
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction
from lightning_dopt.flat.slots import Lane


class LionMomentum(Correction):
    """Distributed Lion: sends the sign of ``u = b1 m + (1 - b1) g`` in place of the gradient, then ``m <- b2 m + (1 - b2) g``.

    The combined signs are the direction of the step: with ``combine=MajorityVote()`` the sign of their sum, which is 0 for a tie,
    with ``Mixing()`` their mean. ``m`` is the rank's own and is never sent.

    One bit has no zero. Where ``u`` is exactly zero, as in rows of an embedding that never occur, ranks send +1 and -1 by turns. So
    an even number of ranks does not move such elements, and an odd number moves them to and fro.

    Args:
        beta1: Weight of the momentum in what is sent, in [0, 1).
        beta2: Decay of the momentum, in [0, 1).
        spread: Send a random sign with the mean ``u / spread`` instead, for ``|u|`` up to ``spread``; 0 sends the sign of ``u``.
            The mean of many ranks then has the direction of ``u``, with much noise.
        seed: Seed of the random signs.

    Raises:
        ValueError: a number out of range; a plan without a sync of gradients, or with an outer optimizer.

    Source: Liu et al., "Communication Efficient Distributed Training with Distributed Lion", arXiv 2404.00438.
    """

    slots = frozenset({"gradients"})
    directs = True
    remembers = True
    needs_gradients = False
    sharded = True

    def __init__(self, beta1: float = 0.9, beta2: float = 0.99, spread: float = 0.0, seed: int = 0) -> None:
        self.beta1 = check_float("LionMomentum", "beta1", beta1, 0.0, 1.0, open_high=True)
        self.beta2 = check_float("LionMomentum", "beta2", beta2, 0.0, 1.0, open_high=True)
        self.spread = check_float("LionMomentum", "spread", spread, 0.0, open_high=True)
        self.seed = check_int("LionMomentum", "seed", seed, 0)

    def keeps_zeros(self, n: int) -> bool:
        """Return whether the signs that ranks send by turns cancel."""
        return n % 2 == 0 and not self.spread

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundLion(self, context)


class _BoundLion(BoundCorrection):
    slots = frozenset({"gradients"})

    def __init__(self, options: LionMomentum, context: Context) -> None:
        self.options, self.context = options, context
        self.directions = frozenset(context.parameters)
        self.momentum: dict[str, Tensor] = {}
        self.steps = torch.zeros(1, dtype=torch.int64)

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        for lane in lanes:
            zero = torch.zeros(lane.numel, dtype=lane.message_dtype, device=lane.live.device)
            self.momentum[lane.fields[0].name] = zero

    def on_gradient(self, names: Collection[str]) -> None:
        self.steps += 1

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        m = self.momentum[lane.fields[0].name]
        update = torch.lerp(m, message, 1.0 - self.options.beta1)
        m.lerp_(message, 1.0 - self.options.beta2)
        if self.options.spread:
            update.add_(self._noise(lane, update))
        turn = 1.0 if (self.context.rank + int(self.steps)) % 2 else -1.0
        torch.sign(update.sign_().add_(0.5 * turn), out=message)  # zeros take the sign of the turn

    def _noise(self, lane: Lane, like: Tensor) -> Tensor:
        """Draw uniform numbers from ``-spread`` to ``spread``: the sign of ``u`` plus such a number has the mean ``u / spread``."""
        place = list(self.momentum).index(lane.fields[0].name)
        seed = key(self.options.seed, self.context.rank, int(self.steps), place)
        generator = torch.Generator(like.device).manual_seed(seed)
        return torch.empty_like(like).uniform_(-self.options.spread, self.options.spread, generator=generator)

    def state(self) -> dict[str, Tensor]:
        return {"steps": self.steps} | {f"m.{name}": m for name, m in self.momentum.items()}
