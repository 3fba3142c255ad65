"""The family of a model and its stages, whether it is registered or found."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from lightning_dopt.errors import RefusalError

from .family_check import check_found
from .found import FoundFamily, find_family
from .found_stage import found_stages
from .registered import Family, family_units, is_of_transformers, register_family, registered_family, registered_stages
from .stage import Stage

__all__ = ["Family", "block_stages", "family_of", "family_units", "register_family"]


def family_of(model: nn.Module) -> Family | None:
    """Return the family of a model; ``None`` if it is not registered, and cannot be found without an example."""
    if not is_of_transformers(model):
        return registered_family(model)
    try:
        family = find_family(model)
        check_found(family, range(1, len(family.groups)))
    except RefusalError:
        return None
    return family


def block_stages(model: nn.Module, family: Family, starts: Sequence[int]) -> list[Stage]:
    """Cut a model before the units with these indices."""
    if isinstance(family, FoundFamily):
        return [*found_stages(family, starts)]
    if is_of_transformers(model):
        return [*found_stages(find_family(model), starts)]
    return [*registered_stages(model, family, starts)]
