"""Merge a model so that it can be undone: it has dense layers for other code, and keeps its factors for further training.

The factors hold only as long as nobody changes the matrices that were made of them. They are plain data outside the state dict.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn

from lightning_dopt.engine.equal import digests
from lightning_dopt.lowrank import _private
from lightning_dopt.lowrank.convert import conversions, convert_as
from lightning_dopt.lowrank.merging import make_dense
from lightning_dopt.lowrank.notes import without_advice

KEY = "lightning_dopt.low_rank_factors"
"""The entry with the factors in the checkpoint of a merged model."""
_ATTRIBUTE = "_low_rank_factors"
_SAVED = "_low_rank_products"
_OF_TORCH = frozenset(vars(nn.Module()))


def is_whole(model: nn.Module) -> bool:
    """Return whether this rank has all values of a model."""
    return not any(weight.is_meta or hasattr(weight, "device_mesh") for weight in model.parameters())


def is_merged(model: nn.Module) -> bool:
    """Return whether :func:`merge` was the last change of a model's layers."""
    return _ATTRIBUTE in vars(model)


def merge(model: nn.Module) -> None:
    """Give a converted model its dense layers."""
    made = conversions(model)
    before = model.state_dict(keep_vars=True)
    make_dense(model)
    # A network that is pickled whole must not refer to this package.
    for part in model.modules():
        _private.remove_our_loading_hooks(part)
    after = model.state_dict(keep_vars=True)
    products = [name for name in after if name not in before]
    vars(model)[_ATTRIBUTE] = {
        "conversions": made,
        "factors": {name: tensor for name, tensor in before.items() if name not in after},
        "digests": dict(zip(products, digests(after[name] for name in products), strict=True)),
    }


def _kept(model: nn.Module) -> dict[str, Any] | None:
    kept: dict[str, Any] = vars(model)[_ATTRIBUTE]
    state = model.state_dict()
    if not kept["digests"].keys() <= state.keys():
        return None
    return kept if digests(state[name] for name in kept["digests"]) == list(kept["digests"].values()) else None


def forget(model: nn.Module) -> None:
    """Drop the factors of a model, if it has kept any."""
    vars(model).pop(_ATTRIBUTE, None)


def unmerge(model: nn.Module) -> bool:
    """Give a merged model its factors again. Return ``False``, and leave it dense, if its matrices have changed."""
    kept = _kept(model)
    forget(model)
    if kept is None:
        return False
    convert_as(model, kept["conversions"])
    # The same objects, since an optimizer may hold them. The user may have moved the model since.
    for name, tensor in kept["factors"].items():
        path, _, attribute = name.rpartition(".")
        layer = model.get_submodule(path)
        tensor.data = tensor.data.to(getattr(layer, attribute).device)
        setattr(layer, attribute, tensor)
    return True


@contextmanager
def saving(model: nn.Module) -> Iterator[None]:
    """Within the block, a merged model has its factors, as strategies expect. Then it has the same dense layers as before."""
    kept = _kept(model) if is_merged(model) else None
    if kept is None:
        yield
        return
    state = model.state_dict()
    products = {name: state[name] for name in kept["digests"]}
    with ExitStack() as stack:
        for part in model.modules():
            own = {name: copy.copy(value) if name in _OF_TORCH else value for name, value in vars(part).items()}
            stack.callback(_restore, part, type(part), own)
        for weight in model.parameters():
            stack.callback(weight.requires_grad_, weight.requires_grad)
        unmerge(model)
        vars(model)[_SAVED] = list(kept["factors"]), products
        yield


def _restore(part: nn.Module, kind: type, attributes: dict[str, Any]) -> None:
    part.__class__ = kind
    vars(part).clear()
    vars(part).update(attributes)


def merge_checkpoint(model: nn.Module, checkpoint: dict[str, Any]) -> bool:
    """Within :func:`saving`, give a checkpoint dense weights, with the factors beside them. Return whether it has got those."""
    if _SAVED not in vars(model):
        return False
    _replace_factors(checkpoint, *vars(model)[_SAVED])
    return True


def merge_saved(model: nn.Module, checkpoint: dict[str, Any]) -> bool:
    """Do the same for an earlier checkpoint of a converted model. Return ``False`` if that lacks some of the model's weights."""
    state = checkpoint.get("state_dict", {})
    layers = _private.with_tensors(model, state)
    before = _names_and_tensors(layers)
    if not model.state_dict().keys() <= state.keys() or not make_dense(layers):
        return False
    after = _names_and_tensors(layers)
    factors = [name for name in before if name not in after]
    if not all(name in state for name in factors if isinstance(before[name], nn.Parameter)):
        return False  # the module renames its weights
    for name in state.keys() - without_advice(state).keys():
        del state[name]
    _replace_factors(checkpoint, factors, {name: after[name].detach() for name in after if name not in before})
    return True


def _names_and_tensors(model: nn.Module) -> dict[str, Tensor]:
    return dict([*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)])


def _replace_factors(checkpoint: dict[str, Any], names: list[str], products: dict[str, Tensor]) -> None:
    state = checkpoint["state_dict"]
    checkpoint[KEY] = {
        "factors": {name: state.pop(name) for name in names if name in state},
        "products": list(products),
    }
    state.update(products)


def unmerge_checkpoint(checkpoint: Mapping[str, Any]) -> None:
    """Put the factors in the place of their products, if this is the checkpoint of a merged model."""
    if KEY in checkpoint:
        state = checkpoint["state_dict"]
        for name in checkpoint[KEY]["products"]:
            state.pop(name, None)
        state.update(checkpoint[KEY]["factors"])
