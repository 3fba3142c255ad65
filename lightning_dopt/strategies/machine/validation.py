"""Name the weights that a machine validates, and keep a repeated result from counting as a plateau."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from lightning_dopt._utils.patch import patch


class Validations:
    """Follows the validations of a fit, on every rank. The run's model moves only in rounds, so two may see the same.

    Rounds do not follow the validations. A machine behind a slow link could never catch up with such short ones, and a plan with
    fixed rounds would train another model.

    Args:
        closing: Is closed at the end of the fit.
    """

    def __init__(self, closing: ExitStack) -> None:
        self._closing = closing
        self.model = ""
        """Names the weights of the present or the last validation, alike on all machines that have them."""
        self.is_shared = True
        """Whether these are the shared model; on rank 0 only."""
        self.step = -1
        self.datasets = 0
        """The number of datasets that it has covered; 0 if that is not known."""
        self.is_hidden = False
        """Whether no monitor may count it."""
        self._seen: dict[tuple[int, str], tuple[str, int]] = {}

    def count_once(self, kind: type, method: str, applies: Callable[[Any], bool] = bool) -> None:
        """Skip a method of the monitors of a class if a validation has the weights that they have seen last.

        The class is patched, since the attributes of a scheduler go into its checkpoints.
        """
        original = getattr(kind, method)

        def once(monitor: Any, *args: Any, **kwargs: Any) -> Any:
            model, step = self._seen.get((id(monitor), method), ("", -1))
            self._seen[id(monitor), method] = self.model, self.step
            is_repeated = model == self.model and step != self.step
            if (is_repeated or self.is_hidden) and applies(monitor):
                return None
            return original(monitor, *args, **kwargs)

        self._closing.callback(patch(kind, **{method: once}))
