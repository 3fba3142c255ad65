"""What a rank does to its change before it encodes it. Senders do this, so that anchors stay equal on unlike hardware."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from torch import Size, Tensor

from lightning_dopt.outer.newton_schulz import make_isotropic


def is_vocabulary(shape: Size) -> bool:
    """Return whether a tensor seems to have a row for each token: common vocabularies have 30,000 or more, other layers seldom."""
    return len(shape) == 2 and shape[0] >= 30_000


class Shaping(NamedTuple):
    """The treatment of one message."""

    factor: float = 1.0
    """Factor on all of it."""
    levelled: float = 1.0
    """Share of it that an isotropic sync levels. Unless that is 0, kernels of convolutions are levelled in full."""
    on_vocabulary: float = 1.0
    """Further factor on the tensors for which :func:`is_vocabulary` holds."""

    @property
    def by_tensor(self) -> bool:
        """Whether :meth:`apply` has anything to do."""
        return self.levelled != 0.0 or self.on_vocabulary != 1.0

    def apply(self, changes: Mapping[str, Tensor], masked: Collection[str], vocabularies: Collection[str]) -> None:
        """Do all but :attr:`factor` to the changes of parameters, in place. Those in ``masked`` are not levelled."""
        free = {name: change for name, change in changes.items() if name not in masked}
        others = [change for name, change in free.items() if name not in vocabularies]
        make_isotropic((change for change in others if change.dim() <= 3), self.levelled)
        # A smaller share at the start suits trained transformers; a trained ResNet ended 1 % higher with it.
        make_isotropic((change for change in others if change.dim() > 3), float(self.levelled > 0.0))
        # The rows of absent tokens all move one way. With the whole norm, the size of that would go to every other direction.
        make_isotropic((change for name, change in free.items() if name in vocabularies), self.levelled, project=True)
        for name in changes.keys() & vocabularies:
            changes[name].mul_(self.on_vocabulary)
