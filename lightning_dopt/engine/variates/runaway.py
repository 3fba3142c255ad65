"""Find a variate that runs away.

A variate stands for a part of the gradient, so it should be the smaller of the two. Switching a larger one off does not
repair the weights that it has moved, so the user has to know.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

EVERY = 4
"""Rounds between two checks of a variate, each of which waits for the device."""
MARGIN = 1.5
"""The factor by which its mean square may exceed the gradients'. Without noise, both are equal at the optimum."""


class RunawayCheck:
    """Finds out whether the variate of one of the weights ``names`` is larger than its gradients, and still grows."""

    def __init__(self, names: Iterable[str]) -> None:
        self._rounds = dict.fromkeys(names, 0)
        self._peaks: dict[str, float] = {}
        self.has_found = False

    def after_round(self, name: str, variate: Tensor, own: Tensor, common: Tensor) -> None:
        """Take a variate, with the summaries of this replica's gradients and of those of all."""
        if self.has_found or name not in self._rounds:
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
            self.has_found = True
            warnings.warn(
                f"the correction for different data has outgrown the gradients of {name!r}, "
                "so only the output layer is corrected from now on",
                stacklevel=2,
            )

    def state_dict(self) -> dict[str, Any]:
        """Return the state."""
        return {"rounds": dict(self._rounds), "peaks": dict(self._peaks), "has_found": self.has_found}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from saved state."""
        self._rounds |= state["rounds"]
        self._peaks = dict(state["peaks"])
        self.has_found = state["has_found"]
