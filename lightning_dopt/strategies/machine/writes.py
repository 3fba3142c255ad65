"""Detect weights that the user's code writes between the steps of a site, whether ranks replicate or shard them."""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from lightning_dopt.engine import writes
from lightning_dopt.engine.weight_sampler import WeightSample


class SiteWrites(writes.Writes):
    """The writes on one rank of a site. Only :meth:`found` waits for the device."""

    _marked: WeightSample | None = None

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Continue with other parameters, and with the sizes of the last steps."""
        self._parameters = list(parameters)
        self._last = None
        self._round = None
        self.synced()

    def mark(self) -> None:
        """Remember the weights that a validation begins with."""
        self._marked = self._sample()

    def continue_from_mark(self) -> None:
        """Compare with the marked weights next: the user's code has changed them, so the site's own were not restored."""
        self._last = self._marked

    def found(self) -> bool:
        """Return whether weights were written since the last call."""
        written = self.was_written()
        self.forget()
        return written
