"""The arguments with which a step calls its network."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

from lightning_dopt._utils.tensors import tensors

OUTPUTS_OF_BLOCKS = ("output_router_logits", "output_hidden_states", "output_attentions")


class Call(NamedTuple):
    """The arguments of a forward pass. It is a tuple, so that it is cut into micro-batches as a batch is."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @classmethod
    def of(cls, given: Tensor | Call) -> Call:
        """Take a tensor as the only argument."""
        return given if isinstance(given, Call) else cls((given,), {})

    def apply(self, forward: Callable[..., Any]) -> Any:
        """Call a function with these arguments."""
        return forward(*self.args, **self.kwargs)

    @property
    def is_one_tensor(self) -> bool:
        """Whether there is a tensor and nothing else."""
        given = [*self.args, *self.kwargs.values()]
        return len(given) == 1 and isinstance(given[0], Tensor)

    @property
    def first(self) -> Tensor | None:
        """The first tensor. In the call of a block, that is the hidden state."""
        return next(tensors(self), None)

    @property
    def needs_all_blocks(self) -> str | None:
        """The keyword that asks a model of ``transformers`` for something of each block, which no stage has."""
        for name, value in self.kwargs.items():
            if name in ("use_cache", *OUTPUTS_OF_BLOCKS) and value:
                return name
            if value is not None and name in ("past_key_values", "cache_params", "encoder_outputs"):
                return name
        return None


class LastOutputs(NamedTuple):
    """The outputs of a model's last modules, from which its forward computes what it returns."""

    tensors: tuple[Tensor, ...]
