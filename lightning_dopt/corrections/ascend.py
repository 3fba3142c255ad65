"""Gradient ascent for some of the parameters, for min-max problems."""

from __future__ import annotations

from collections.abc import Collection
from fnmatch import fnmatchcase

from torch import Tensor

from lightning_dopt.corrections.base import BoundCorrection, Context, Correction
from lightning_dopt.errors import RefusalError


class Ascend(Correction):
    """Negates the gradients of some parameters, so that the optimizer maximizes over them: ``min_x max_y f(x, y)``.

    The loss of a training step is ``f``. If ``match`` selects ``y``, all further steps use the gradient operator
    ``(grad_x f, -grad_y f)``. Signs change right after each backward pass, before anything else uses the gradients. It therefore
    works with any plan and optimizer. For several patterns use several ``Ascend``.

    Args:
        match: Pattern on the names of the parameters that maximize the loss, such as ``"critic.*"``.

    Raises:
        ValueError: an empty pattern; when training starts, a pattern that matches nothing.
    """

    def __init__(self, match: str) -> None:
        if not isinstance(match, str) or not match:
            raise RefusalError(f"Ascend(match={match!r}): must be a pattern such as 'critic.*'")
        self.match = match

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        chosen = {name: p for name, p in context.parameters.items() if fnmatchcase(name, self.match)}
        if not chosen:
            raise RefusalError(
                f"Ascend(match={self.match!r}): matches none of the {len(context.parameters)} parameters"
            )
        return _BoundAscend(chosen)


class _BoundAscend(BoundCorrection):
    def __init__(self, chosen: dict[str, Tensor]) -> None:
        self.chosen = chosen

    def on_backward(self, names: Collection[str]) -> None:
        for name in names:
            gradient = self.chosen[name].grad if name in self.chosen else None
            if gradient is not None:
                gradient.neg_()
