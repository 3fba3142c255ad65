"""The two forms of a layer in a state dict: its factors, and the dense weights that they multiply to."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.compress._precision import full_precision
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import _private, report
from lightning_dopt.lowrank.merging import make_dense

State = dict[str, Any]


def is_copy(value: Any, original: Tensor) -> bool:
    """Return whether an entry of a state dict has the values of a tensor, perhaps in another type."""
    if value is original:
        return True
    is_comparable = isinstance(value, Tensor) and value.shape == original.shape and not original.is_meta
    return is_comparable and torch.equal(value, original.to(value))


def dense_twin(layer: nn.Module, state: State, prefix: str = "") -> nn.Module:
    """Return the dense form of a low-rank layer, which does not change. Entries of ``state`` take the place of its tensors."""
    holder = nn.Sequential(_private.with_tensors(layer, state, prefix))
    with full_precision(next(holder.parameters()).device):
        make_dense(holder)
    return holder[0].requires_grad_(any(weight.requires_grad for weight in layer.parameters()))


def multiply(layer: nn.Module, state: State, prefix: str) -> tuple[State, State]:
    """Replace the factors of a layer in a state dict by their products, and return both. Nothing changes if it lacks one.

    What else a filter has dropped, such as the support, is taken from the layer.
    """
    thin = set(map(id, report.factors_of(layer)))
    keys = [prefix + name for name, weight in layer.named_parameters() if id(weight) in thin]
    if not set(keys) <= state.keys():
        return {}, {}
    mend_positions(layer, state, prefix)
    before = {name: state.get(prefix + name, own).to(state[keys[0]].device) for name, own in layer.state_dict().items()}
    after = dense_twin(layer, before).state_dict()
    factors = {prefix + name: state.pop(prefix + name, value) for name, value in before.items() if name not in after}
    # The device may have no room for the dense model.
    products = {prefix + name: value.cpu() for name, value in after.items() if name not in before}
    state.update(products)
    return factors, products


def mend_positions(layer: nn.Module, state: State, prefix: str) -> None:
    """Make a layer's support or rows whole numbers again, in a state dict in which all tensors were cast or averaged."""
    for name, own in layer.named_buffers(prefix=prefix.removesuffix("."), recurse=False):
        given = state.get(name, own)
        if given.is_floating_point() and not own.is_floating_point():
            is_own = torch.allclose(given, own.to(given))
            if not is_own and given.max().item() * torch.finfo(given.dtype).eps > 1:
                raise RefusalError(f"LowRank: {given.dtype} has rounded the positions in {name}; cast only floats")
            state[name] = own if is_own else given.round().to(own.dtype)


class FactorLoader:
    """A hook with which a dense layer loads the state of a low-rank one."""

    def __init__(self, layer: nn.Module) -> None:
        # A merge changes other layers in place. The support of this one may still be moved to a device, and change there.
        self._layer = (
            layer if hasattr(layer, "support") or hasattr(layer, "rows") else _private.with_tensors(layer, {}, "")
        )

    def __call__(self, state: State, prefix: str, *_: Any) -> None:
        """See ``register_load_state_dict_pre_hook`` of torch."""
        multiply(self._layer, state, prefix)

    def __deepcopy__(self, memo: Any) -> FactorLoader:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        # A pickled network must load without this package. So this becomes a built-in that ignores its arguments.
        return getattr, ("", "format")
