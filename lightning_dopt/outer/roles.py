"""The roles of parameters, read from the modules that own them."""

from __future__ import annotations

from typing import Literal

from torch import nn

Role = Literal["table", "head", "kernel", "other"]
"""A table is looked up by row. A head has a row for each token, and computes logits. A kernel is that of a convolution."""

_TABLES = (nn.Embedding, nn.EmbeddingBag)
_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)


def roles_of(module: nn.Module) -> dict[str, Role]:
    """Return the roles of a module's parameters by name; those that are left out have the role ``"other"``.

    A table that is tied to a head counts as a head, because all its rows get a gradient in every step.
    """
    layers = list(module.modules())
    owners: dict[Role, list[nn.Module]] = {
        "kernel": [layer for layer in layers if isinstance(layer, _CONVOLUTIONS)],
        "table": [layer for layer in layers if isinstance(layer, _TABLES)],
        "head": _heads(layers),
    }
    by_identity: dict[int, Role] = {}
    for role, owning in owners.items():
        for layer in owning:
            # Not `layer.weight`, which pruning and parametrizations compute from parameters with other names.
            by_identity.update((id(p), role) for p in layer.parameters() if p.dim() > 1 and _fits(role, layer, p))
    return {name: by_identity[id(p)] for name, p in module.named_parameters() if id(p) in by_identity}


def _fits(role: Role, layer: nn.Module, parameter: nn.Parameter) -> bool:
    """Return whether a matrix of a layer has its role. An adapter adds matrices to a head that have no row for each token."""
    return role != "head" or len(parameter) == getattr(layer, "out_features", len(parameter))


def _heads(layers: list[nn.Module]) -> list[nn.Module]:
    """Return the heads: those that are declared as in transformers, tied to a table, or last and of a table's size."""
    tables = [layer for layer in layers if isinstance(layer, _TABLES)]
    linear = [layer for layer in layers if isinstance(layer, nn.Linear)]
    sizes = {table.num_embeddings for table in tables}
    of_tables = {id(p) for table in tables for p in table.parameters()}
    heads: list[nn.Module] = [layer for layer in linear[-1:] if layer.out_features in sizes]
    heads += [layer for layer in linear if any(id(p) in of_tables for p in layer.parameters())]
    for layer in layers:
        declare = getattr(layer, "get_output_embeddings", None)
        if declare is not None and isinstance(declared := declare(), nn.Module):
            heads.append(declared)
    return heads
