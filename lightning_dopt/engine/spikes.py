"""Finds steps with a mean gradient far above the recent ones.

The user's code clips or discards what has arrived of such a gradient. An error memory would keep the rest, and send it in later
steps, where clipping would then scale the real gradients away. All ranks have the same mean, so this needs no message.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from functools import partial

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.findings import Findings

SPIKE = 10.0
"""A norm is a spike if it is so many times the recent peak."""
_DECAY = 0.99
"""The factor on the peak in each step."""
_OUTLIER = 100.0
"""Smaller spikes raise the peak, so that those which recur become a part of training. Larger ones do so only in a row."""
_GROWTH = 4.0
"""The factor by which they raise it."""


class Spikes(Carried):
    """Keeps the recent peak of the norm for each sync of gradients with a memory.

    Args:
        findings: Reads the norms.
        forget: Is called with the parameters of a sync that has had a spike.
    """

    key = "gradient_norms"

    def __init__(self, findings: Findings, forget: Callable[[Collection[str]], None]) -> None:
        self._findings = findings
        self._forget = forget
        self._recent: dict[str, tuple[float, bool, float]] = {}
        """For each sync, its peak, whether its last step was a spike, and the learning rate of that step."""

    def look(self, sync: str, names: Collection[str], norms: Sequence[Tensor], step: int, lr: float = 1.0) -> None:
        """Judge the mean gradient of a step, given the norms of its buckets.

        ``lr`` is the learning rate if the memory contains it. The result then rightly grows by the factor by which it falls.
        """
        stacked = torch.stack([norm.to(norms[0].device, torch.float32) for norm in norms])
        self._findings.note(stacked, partial(self._judge, sync, names, lr), step + 1)

    def _judge(self, sync: str, names: Collection[str], lr: float, norms: list[float]) -> None:
        norm = math.hypot(*norms)
        peak, follows_spike, last_lr = self._recent.get(sync, (0.0, False, lr))
        peak *= max(1.0, last_lr / lr)
        is_spike = not math.isfinite(norm) or norm > SPIKE * peak > 0.0
        if not is_spike:
            peak = max(_DECAY * peak, norm)
        elif follows_spike or norm < _OUTLIER * peak:
            peak *= _GROWTH
        self._recent[sync] = (peak, is_spike, lr)
        if is_spike:
            self._forget(names)

    @override
    def state_dict(self) -> dict[str, tuple[float, bool, float]] | None:
        return dict(self._recent) or None

    @override
    def load_state_dict(self, state: dict[str, tuple[float, bool, float]]) -> None:
        self._recent = dict(state)
