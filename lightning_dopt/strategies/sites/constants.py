"""The constants that an export adds to the anchors: the model's description, its weights' names, and untrained weights."""

from __future__ import annotations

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
    module, present = loop.module, tensors.present()
    names = {id(present[name]): name for name in tensors.names}
    plain = module.state_dict(keep_vars=True)
    checkpoint = loop.checkpoint_of(plain)
    state, about = checkpoint["state_dict"], checkpoint.get(EXPORT)
    aliases = {key: names[id(value)] for key, value in state.items() if id(value) in names}
    if not set(tensors.parameters) <= set(aliases.values()):  # the hook has converted weights, or left trained ones out
        state = plain
        aliases = {key: names[id(value)] for key, value in state.items() if id(value) in names}
    rest: dict[str, Any] = {}
    references: dict[str, Any] = {}
    source, frozen = Pretrained(module), {id(parameter): name for name, parameter in module.named_parameters()}
    adapters_only = about is not None and about.get("kind") == "peft"
    for key, value in state.items():
        if key not in aliases and not adapters_only:
            gathered = whole(value) if isinstance(value, Tensor) else value  # collective, so before the `continue`
            if not tensors.leads:
                continue
            rest[key] = gathered.cpu() if isinstance(gathered, Tensor) else gathered
            name = frozen.get(id(value))
            if name is not None and (reference := pretrained.reference(rest[key], name, source.lookup)):
                references[key] = [name, reference, list(value.shape), str(rest.pop(key).dtype)]
    if not tensors.leads:
        return b""
    kinds = {key: [name, list(state[key].shape), str(state[key].dtype)] for key, name in aliases.items()}
    stored = {"about": about, "aliases": kinds, "rest": {k: v for k, v in rest.items() if _is_storable(v)}}
    return trees.pack(stored | {"pretrained": references, "models": source.models})


def _is_storable(value: Any) -> bool:
    """Whether a value can be stored without pickle; extra states of modules may be any object."""
    try:
        return isinstance(value, Tensor) or bool(trees.pack(value))
    except TypeError:
        return False
