"""Put a replica's own weights into a checkpoint of the mean model, after the user's hooks have edited that checkpoint."""

from __future__ import annotations

from collections.abc import Collection, Hashable
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.names import plain_name
from lightning_dopt.checkpoints import tensors
from lightning_dopt.engine.equal import digests

State = dict[str, Any]
Origins = dict[Hashable, str]
"""The name in the module of each weight in a checkpoint, by its :func:`~lightning_dopt.checkpoints.tensors.place`."""


def find_origins(checkpoint: State, given: State) -> Origins:
    """Find out which weight of the module each weight in a checkpoint is: hooks may have renamed or copied it.

    Args:
        checkpoint: As the hooks have left it.
        given: The state dict that they were given.
    """
    weights = {name: value for name, value in given.items() if isinstance(value, Tensor)}
    # WeightAveraging (since Lightning 2.6) moves the model to another key.
    model: Any = checkpoint.get("current_model_state", checkpoint.get("state_dict", {}))

    # A weight that was not copied is known by its memory.
    origins = {tensors.place(value): name for name, value in weights.items()}

    # A copy is known by its name.
    saved = {name: value for name, value in model.items() if isinstance(value, Tensor)}
    copies = {name: value for name, value in saved.items() if tensors.place(value) not in origins}
    origins |= {tensors.place(value): name for name, value in copies.items() if name in weights}

    # A renamed copy is known by its value.
    renamed = [value for name, value in copies.items() if name not in weights]
    if renamed:
        matched = {origins.get(tensors.place(value)) for _, value in tensors.found(model)}
        unmatched = {name: value for name, value in weights.items() if name not in matched}
        origins |= _match_by_value(renamed, unmatched)
    return origins


def _match_by_value(copies: list[Tensor], weights: dict[str, Tensor]) -> Origins:
    """Pair copies with equal weights. Several with the same value are paired in their order."""
    if not weights:
        return {}
    names_by_hash: dict[int, list[str]] = {}
    for name, key in zip(weights, digests(weights.values()), strict=True):
        names_by_hash.setdefault(key, []).append(name)
    origins = {}
    for copy, key in zip(copies, digests(copies), strict=True):
        if names_by_hash.get(key):
            origins[tensors.place(copy)] = names_by_hash[key].pop(0)
    return origins


def with_own_weights(checkpoint: State, origins: Origins, own: State) -> State:
    """Return a copy of a checkpoint with a replica's own weights; what hooks have added or converted stays as it is."""

    def own_version(_: tensors.Path, value: Tensor) -> Tensor:
        name = origins.get(tensors.place(value), "")
        weight = own.get(name)
        if isinstance(weight, Tensor) and weight.shape == value.shape and weight.dtype == value.dtype:
            return weight
        return value

    return dict(tensors.replaced(checkpoint, own_version))


def hash_removed(
    checkpoint: State, origins: Origins, module: nn.Module, trained: Collection[str], swapped: Collection[Tensor]
) -> dict[str, int]:
    """Return a hash of each weight that hooks have taken out of a checkpoint, if the plan trains or swaps it.

    Args:
        checkpoint: As the hooks have left it.
        origins: Those of its weights.
        module: Holds the weights that the hooks were given.
        trained: The names of the parameters that the plan has.
        swapped: The tensors of which a replica has its own values, such as a teacher. Others are equal, and may be huge.
    """
    kept = {origins.get(tensors.place(value)) for _, value in tensors.found(checkpoint)}
    weights = {name: value for name, value in module.state_dict().items() if isinstance(value, Tensor)}
    places = {tensors.place(value) for name, value in weights.items() if plain_name(name) in trained}
    places |= {tensors.place(tensor.detach()) for tensor in swapped}
    # A tied weight is kept under only one of its names.
    places -= {tensors.place(value) for name, value in weights.items() if name in kept}
    removed = {name: value for name, value in weights.items() if tensors.place(value) in places}
    return dict(zip(removed, digests(removed.values()), strict=True)) if removed else {}


def own_removed(hashes: dict[str, int], own: State) -> dict[str, tuple[int, Tensor]]:
    """Pair the results of :func:`hash_removed` with the replica's own weights, where these differ from the mean model."""
    return {name: (saved, own[name]) for name, saved in hashes.items() if digests([own[name]]) != [saved]}


@torch.no_grad()
def restore_removed(module: nn.Module, removed: dict[str, tuple[int, Tensor]]) -> None:
    """Replace the mean model by a replica's own weights, where hooks have put back exactly what they had taken out.

    Args:
        module: Has loaded the checkpoint.
        removed: The result of :func:`own_removed`.
    """
    loaded = module.state_dict()
    for name, (saved_hash, own) in removed.items():
        if name in loaded and digests([loaded[name].to(own.dtype)]) == [saved_hash]:
            loaded[name].copy_(own)
