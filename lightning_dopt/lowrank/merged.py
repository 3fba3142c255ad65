"""Merge a model so that it can be undone: it has dense layers for other code, and keeps its factors for further training.

The factors hold only as long as nobody changes the matrices that were made of them. They are plain data outside the state dict.
"""

from __future__ import annotations

import copy
from contextlib import ExitStack
from typing import Any

from torch import Tensor, nn

from lightning_dopt._utils.tensors import live_state
from lightning_dopt.checkpoints.format import FORMAT, migrated
from lightning_dopt.engine.equal import digests
from lightning_dopt.lowrank import _private, forms, in_checkpoints, notes, report
from lightning_dopt.lowrank.convert import conversions, convert_as
from lightning_dopt.lowrank.merging import low_rank_layers, make_dense

KEY = "lightning_dopt.low_rank_factors"
"""The entry with the factors in the checkpoint of a merged model."""
BY_HOOK = "edited_by_hook"
"""Marks that entry if a hook has written the dense weights. A fit resumes from the factors, and all else takes those weights."""
_ATTRIBUTE = "_low_rank_factors"
OF_TORCH = frozenset(vars(nn.Module()))


def is_whole(model: nn.Module) -> bool:
    """Return whether this rank has all values of a model."""
    return not any(weight.is_meta or hasattr(weight, "device_mesh") for weight in model.parameters())


def is_merged(model: nn.Module) -> bool:
    """Return whether :func:`merge` was the last change of a model's layers."""
    return _ATTRIBUTE in vars(model)


def merge(model: nn.Module) -> None:
    """Give a converted model its dense layers, which also load factors."""
    made = conversions(model)
    before = live_state(model)
    loaders = {path: forms.FactorLoader(layer) for path, layer in low_rank_layers(model).items()}
    _make_plain(model)
    for path, loader in loaders.items():
        _private.set_factor_loader(model.get_submodule(path), loader)
    after = live_state(model)
    products = [name for name in after if name not in before]
    vars(model)[_ATTRIBUTE] = {
        "conversions": made,
        "factors": {name: tensor for name, tensor in before.items() if name not in after},
        "digests": dict(zip(products, digests(after[name] for name in products), strict=True)),
    }


def _make_plain(model: nn.Module) -> None:
    make_dense(model)
    # A network that is pickled whole must not refer to this package.
    for part in model.modules():
        _private.remove_our_loading_hooks(part)


def _kept(model: nn.Module) -> dict[str, Any] | None:
    kept: dict[str, Any] = vars(model)[_ATTRIBUTE]
    state = model.state_dict()
    now = digests(state[name] for name in kept["digests"] if name in state)
    return kept if now == list(kept["digests"].values()) else None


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


def show_factors(stack: ExitStack, model: nn.Module) -> None:
    """Give a merged model its factors, as strategies expect. When the stack is closed, it has the same dense layers as before."""
    if not is_merged(model) or _kept(model) is None:
        return
    keep_layers(stack, model)
    unmerge(model)
    notes.add_to_save_pretrained(model, conversions, merge_checkpoint)


def keep_layers(stack: ExitStack, model: nn.Module) -> None:
    """When the stack is closed, give a model the layers that it has now."""
    for part in model.modules():
        own = {name: copy.copy(value) if name in OF_TORCH else value for name, value in vars(part).items()}
        stack.callback(_restore, part, type(part), own)
    for weight in model.parameters():
        stack.callback(weight.requires_grad_, weight.requires_grad)


def _restore(part: nn.Module, kind: type, attributes: dict[str, Any]) -> None:
    part.__class__ = kind
    vars(part).clear()
    vars(part).update(attributes)


def merge_checkpoint(model: nn.Module, checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Give the checkpoint of a converted model dense weights, with the factors beside them, and return it."""
    state = checkpoint["state_dict"] = copy.copy(checkpoint["state_dict"])
    factors: dict[str, Tensor] = {}
    products: dict[str, Tensor] = {}
    for path, layer in low_rank_layers(model).items():
        own_factors, own_products = forms.multiply(layer, state, _prefix_in(state, path, layer))
        factors |= own_factors
        products |= own_products
    if products:
        checkpoint[KEY] = {
            "format": FORMAT,
            "factors": factors,
            "products": list(products),
            "digests": digests(products.values()),
            "types": [str(each.dtype) for each in factors.values()],
        }
    return checkpoint


def _prefix_in(state: dict[str, Any], path: str, layer: nn.Module) -> str:
    """Return the prefix of a layer's entries in a state dict. If a hook has renamed them, their values tell."""
    first, factor = next(iter(report.in_place_of_weights(layer).items()))
    if f"{path}.{first}" not in state:
        for name, value in state.items():
            if name.endswith(f".{first}") and forms.is_copy(value, factor):
                return name.removesuffix(first)
    return f"{path}."


def with_dense_networks(value: Any, model: nn.Module) -> Any:
    """Copy any object, and merge the parts of a model in it. The model's tensors are shared."""
    attributes = [each for part in model.modules() for each in vars(part).values() if isinstance(each, Tensor)]
    copies: dict[int, Any] = {id(each): each for each in (*model.parameters(), *model.buffers(), *attributes)}
    value = copy.deepcopy(value, copies)
    for part in model.modules():
        if copies.get(id(part), part) is not part and part not in low_rank_layers(part).values():
            _make_plain(copies[id(part)])
    return value


def is_edited(checkpoint: dict[str, Any]) -> bool:
    """Return whether the dense weights of a merged checkpoint have changed without their factors."""
    if KEY not in checkpoint:
        return False
    kept = migrated("low-rank factors", checkpoint[KEY])
    if BY_HOOK in kept:
        return True
    # A plugin may have cast all tensors alike.
    if kept["types"] != [str(each.dtype) for each in kept["factors"].values()]:
        return False
    products = map(checkpoint["state_dict"].get, kept["products"])
    plain = [each for each in products if isinstance(each, Tensor) and each.is_floating_point() and not each.is_sparse]
    return bool(digests(plain) != kept["digests"])


def unmerge_checkpoint(checkpoint: Any) -> bool:
    """Put the factors of a merged checkpoint in the place of their products. Return ``False``, and keep those, if edited."""
    if is_edited(checkpoint):
        in_checkpoints.make_ordinary(checkpoint)
        return False
    if kept := checkpoint.pop(KEY, None):
        for name in kept["products"]:
            checkpoint["state_dict"].pop(name, None)
        checkpoint["state_dict"].update(kept["factors"])
    return True
