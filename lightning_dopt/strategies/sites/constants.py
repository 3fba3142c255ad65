"""The constants that an export adds to the anchors: the model's description, its weights' names, and untrained weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from lightning_dopt.sites import pretrained, trees
from lightning_dopt.strategies.base.loop import Loop
from lightning_dopt.strategies.sites.pretrained import Pretrained
from lightning_dopt.strategies.sites.tensors import SiteTensors, whole

EXPORT = "lightning_dopt.export"
"""Entry of a checkpoint that describes its model."""


def constants(loop: Loop, tensors: SiteTensors) -> bytes:
    """Return the packed constants on rank 0, from a checkpoint as the loop writes it. Collective."""
    module = loop.module
    present = tensors.present()
    names = {id(present[name]): name for name in tensors.names}

    def aliases_in(state: Mapping[str, Any]) -> dict[str, str]:
        """Return the name of the anchor for each key of a state dict that has one."""
        return {key: names[id(value)] for key, value in state.items() if id(value) in names}

    plain = module.state_dict(keep_vars=True)
    checkpoint = loop.checkpoint_of(plain)
    state = checkpoint["state_dict"]
    # A hook may have converted weights, or left trained ones out.
    if not set(tensors.parameters) <= set(aliases_in(state).values()):
        state = plain
    aliases = aliases_in(state)

    about = checkpoint.get(EXPORT)
    adapters_only = about is not None and about.get("kind") == "peft"
    untrained = {}
    if not adapters_only:
        untrained = {key: value for key, value in state.items() if key not in aliases}
    source = Pretrained(module)
    rest, references = _gather(untrained, tensors, source)
    if not tensors.leads:
        return b""
    stored = {
        "about": about,
        "aliases": {key: [name, list(state[key].shape), str(state[key].dtype)] for key, name in aliases.items()},
        "rest": {key: value for key, value in rest.items() if _is_storable(value)},
        "pretrained": references,
        "models": source.models,
    }
    return trees.pack(stored)


def _gather(
    state: Mapping[str, Any], tensors: SiteTensors, source: Pretrained
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return on rank 0 the values that must be stored, and references to those that are pretrained. Collective."""
    names = {id(parameter): name for name, parameter in tensors.module.named_parameters()}
    rest: dict[str, Any] = {}
    references: dict[str, Any] = {}
    for key, value in state.items():
        if not isinstance(value, Tensor):
            rest[key] = value
            continue
        # All ranks must gather a sharded tensor, although only the leader keeps it.
        gathered = whole(value)
        if not tensors.leads:
            continue
        gathered = gathered.cpu()
        name = names.get(id(value))
        reference = None
        if name is not None:
            reference = pretrained.reference(gathered, name, source.lookup)
        if reference is None:
            rest[key] = gathered
        else:
            references[key] = [name, reference, list(value.shape), str(gathered.dtype)]
    return rest, references


def _is_storable(value: Any) -> bool:
    """Whether a value can be stored without pickle; extra states of modules may be any object."""
    try:
        return isinstance(value, Tensor) or bool(trees.pack(value))
    except TypeError:
        return False
