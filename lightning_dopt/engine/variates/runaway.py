"""Warn of a variate that runs away.

A variate stands for a part of the gradient, so it should be the smaller of the two. Setting a larger one back to zero does not
repair the weights that it has moved, so the user has to know.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable

import torch
from torch import Tensor

EVERY = 4
"""Rounds between two checks of a variate, each of which waits for the device."""
MARGIN = 1.5
"""The factor by which its mean square may exceed the gradients'. Without noise, both are equal at the optimum."""


class RunawayCheck:
    """Warns once if the variate of one of the weights ``names`` is larger than its gradients, and still grows."""

    def __init__(self, names: Iterable[str]) -> None:
        self._rounds = dict.fromkeys(names, 0)
        self._peaks: dict[str, float] = {}

    def after_round(self, name: str, variate: Tensor, own: Tensor, common: Tensor) -> None:
        """Take a variate, with the summaries of this replica's gradients and of those of all."""
        if name not in self._rounds:
            return
        self._rounds[name] += 1
        if self._rounds[name] % EVERY:
            return
        mean_square = float(torch.linalg.vector_norm(variate).square()) / variate.numel()
        # Gradients also fall below a sound variate, once a model knows its data.
        peak = self._peaks.get(name, mean_square)
        self._peaks[name] = max(peak, mean_square)
        of_gradients = max(float(own.mean()), float(common.mean()))
        if mean_square > max(peak, MARGIN * of_gradients):
            self._rounds.clear()
            warnings.warn(
                f"the correction for different data has outgrown the gradients of {name!r}, which can ruin the model; "
                "if the validation loss has risen, start a new run from an earlier model, "
                "with only the output layer in outer=BoundedNesterov(corrected=[...])",
                stacklevel=2,
            )
