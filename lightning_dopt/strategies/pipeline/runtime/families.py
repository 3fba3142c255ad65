"""The stages of a model, whether its family is registered or found."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from .found import FoundFamily, find_family
from .found_stage import found_stages
from .registered import Family, family_units, is_of_transformers, register_family, registered_stages
from .stage import Stage

__all__ = ["Family", "block_stages", "family_units", "register_family"]


def block_stages(model: nn.Module, family: Family, starts: Sequence[int]) -> list[Stage]:
    """Cut a model before the units with these indices."""
    if isinstance(family, FoundFamily):
        return [*found_stages(family, starts)]
    if is_of_transformers(model):
        return [*found_stages(find_family(model), starts)]
    return [*registered_stages(model, family, starts)]
