"""The outer step that ``slow_link`` has in checkpoints of format 4. New runs have that of :mod:`.bounded`."""

from __future__ import annotations

import math

from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt.outer.inner import Inner, inner_kind
from lightning_dopt.outer.optimizers import Nesterov
from lightning_dopt.outer.shaping import Shaping

__all__ = ["ScaledNesterov", "inner_kind"]

ROUNDS = 16
"""Length of the ramp."""
FIRST_STEP = 1.7
"""With Adam, the multiple of the mean change by which the ramp begins; about what DDP's step is longer than that mean."""
MUON = 0.5
"""Muon's factor. Its steps are orthogonal already, and lose little in a mean: the gain is then 1.2."""
SIGNS = 1.3
"""Further factor for messages of one bit, which carry only a part of the change."""
VOCABULARY = 1.7
"""With Adam, the gain of a vocabulary's matrix after the ramp, as a multiple of ``lr``: 1.2 for two replicas."""


class ScaledNesterov(Nesterov):
    """Nesterov momentum that suits runs of any length, inner optimizer and number of replicas.

    A momentum needs rounds to fill, and a short fine-tune has few. So it rises linearly during the first 16 rounds, and the change
    itself counts for more at first: 1.7 times with Adam, once otherwise. That multiple falls to ``lr``, while the share of
    ``Sync(isotropic=True)`` in a change rises from a half to all.
    Muon's changes are not orthogonalized again, and fall to half of ``lr``.

    Adam and Muon divide by the noise of one replica's gradients, so the mean of ``n`` changes is shorter than DDP's step by about
    ``sqrt(n)``. From two to eight replicas the momentum rises so that the gain ``lr / (1 - momentum)`` grows by that factor, unless
    the number of replicas may change. With Adam, rounds of more than 8 steps raise ``lr`` as their root, by up to 30 %, which makes
    up for their delay; signs raise it by another 30 %. SGD would diverge, so it gets none of these.

    With Adam, a matrix with a row for each token of a vocabulary gets a gain of about ``sqrt(n)`` and no more. Most of its rows are
    in no batch, and Adam pushes these down at its full rate on all replicas alike; a larger gain makes rare tokens too unlikely.

    Senders apply all factors to their own changes (``signal="delta"``), so anchors stay equal whatever each rank trains with.

    Args:
        lr: Outer learning rate for rounds of up to 8 steps. With ``Rebase``, more than the default resonates with an inner momentum
            of 0.9: on a quadratic loss SGD then diverges, and Adam oscillates far from the optimum. Shorter rounds need less.
        momentum: Outer momentum for two replicas, in (0, 1).

    Raises:
        ValueError: ``lr <= 0`` or ``momentum`` outside (0, 1).
    """

    def __init__(self, lr: float = 0.7, momentum: float = 0.7) -> None:
        super().__init__(lr, momentum)

    @override
    def begin_step(self, optimizer: Optimizer, replicas: int) -> None:
        """See :meth:`Outer.begin_step`. The count of rounds is an option of the optimizer, so it is saved and reset with it."""
        momentum = 1.0 - (1.0 - self.momentum) / math.sqrt(min(max(replicas, 2), 8) / 2)
        for group in optimizer.param_groups:
            group["rounds"] = group.get("rounds", 0) + 1
            group["momentum"] = momentum * min(1.0, group["rounds"] / ROUNDS)

    @override
    def shaping(self, optimizer: Optimizer, inner: Inner, sync_every: int, signs: bool) -> Shaping:
        progress = min(1.0, (optimizer.param_groups[0].get("rounds", 0) + 1) / ROUNDS)
        first = 1.0 / self.lr
        if inner == "muon":
            return Shaping(first + (MUON - first) * progress, 0.0)
        orthogonalized = 0.5 + 0.5 * progress
        if inner != "adam":
            return Shaping(first + (1.0 - first) * progress, orthogonalized)

        first *= FIRST_STEP
        last = min(math.sqrt(max(sync_every, 8) / 8), 1.3)
        if signs:
            last *= SIGNS
        factor = first + (last - first) * progress
        # The second term takes back the gain that the momentum will add.
        vocabulary = (first + (VOCABULARY - first) * progress) * (1.0 - self.momentum * progress)
        return Shaping(factor, orthogonalized, vocabulary / factor)
