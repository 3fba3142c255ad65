"""Auxiliary heads: small networks made of copies of later layers, which exist during training only."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.local_learning.layers import Layer, Shape


class AuxiliaryHead(nn.Module):
    """Maps the activations of one layer to the output of the network, through copies of some later layers.

    Where a layer expects another shape than it gets, because layers before it are left out, an :class:`Adapter` comes first.

    Args:
        layers: The layers that it copies, in order. The last one must be that of the network.
        shape: The shape of the activations, without the batch.
    """

    def __init__(self, layers: Sequence[Layer], shape: Shape) -> None:
        super().__init__()
        self.copies_input = False
        parts: list[nn.Module] = []
        for layer in layers:
            if shape != layer.expects:
                parts.append(Adapter(shape, layer.expects))
            elif not parts:
                self.copies_input = layer.in_place  # the next block gets the same activations
            parts.append(copy.deepcopy(layer.stage))
            shape = layer.returns
        self.parts = nn.Sequential(*parts)
        self.finish = layers[-1].stage.finish

    def forward(self, x: Tensor) -> Any:
        """Return what the network would."""
        return self.finish(self.parts(x.clone() if self.copies_input else x))


class Adapter(nn.Module):
    """Maps activations to another shape: an average over neighboring positions, then a linear map of the channels.

    Channels come first, as in images of shape (channels, height, width), or last, as in sequences of shape (length, channels).

    Args:
        shape: Shape of the activations, without the batch.
        expects: The shape to return, with as many dimensions or one.

    Raises:
        ValueError: Another number of dimensions.
    """

    def __init__(self, shape: Shape, expects: Shape) -> None:
        super().__init__()
        if len(expects) not in (1, len(shape)) or not 1 <= len(shape) <= 4:
            raise RefusalError(f"AuxiliaryHead: cannot map activations of shape {shape} to {expects}")
        self.last = len(shape) == 2 or (len(shape) == 3 and shape[0] == shape[1] != shape[2])
        positions, wanted = (shape[:-1], expects[:-1]) if self.last else (shape[1:], expects[1:])
        self.size = wanted if positions != wanted else None
        """Positions in each dimension after averaging; ``()`` averages over all, ``None`` over none."""
        before, after = (shape[-1], expects[-1]) if self.last else (shape[0], expects[0])
        self.channels = nn.Linear(before, after)

    def forward(self, x: Tensor) -> Tensor:
        """Return a tensor of shape (batch, *expects)."""
        if not self.last:
            x = x.movedim(1, -1)
        if self.size == ():
            x = x.flatten(1, -2).mean(1)
        elif self.size is not None:
            pool: Any = getattr(functional, f"adaptive_avg_pool{len(self.size)}d")
            x = pool(x.movedim(-1, 1), self.size).movedim(1, -1)
        x = self.channels(x)
        return x if self.last or x.dim() == 2 else x.movedim(-1, 1)


class Heads(nn.ModuleList):
    """The auxiliary heads of a network. They have parameters, but no entries in the state dict of the module that holds them.

    So its state dict is that of the plain module. :meth:`saved` returns their own.
    """

    NAME = "_auxiliary_heads"
    """The name under which a module holds them."""

    def __init__(self, heads: Iterable[nn.Module] = ()) -> None:
        super().__init__(heads)
        self.register_load_state_dict_post_hook(_expect_nothing)  # type: ignore[no-untyped-call]

    def state_dict(self, *args: Any, destination: Any = None, prefix: str = "", keep_vars: bool = False) -> Any:
        """Return nothing, or ``destination`` as it is."""
        return {} if destination is None else destination

    def saved(self, here: Callable[[Tensor], bool] = lambda tensor: True) -> dict[str, Tensor]:
        """Return copies of the parameters and buffers by name, of those that are ``here``, for :meth:`load_state_dict`."""
        return {name: tensor.detach().clone() for name, tensor in super().state_dict().items() if here(tensor)}


def _expect_nothing(module: nn.Module, keys: Any) -> None:
    """Let a module load a state dict without its heads."""
    keys.missing_keys[:] = [name for name in keys.missing_keys if Heads.NAME not in name.split(".")]
