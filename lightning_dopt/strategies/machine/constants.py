"""The constants that an export adds to the anchors: the model's description, its weights' names, and untrained weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.tensors import live_state
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.lowrank.convert import conversions
from lightning_dopt.sites import pretrained, trees
from lightning_dopt.sites.snapshots import Blob
from lightning_dopt.strategies.base.loop import Loop
from lightning_dopt.strategies.machine.pretrained import Pretrained
from lightning_dopt.strategies.machine.tensors import SiteTensors, is_plain, local, whole

EXPORT = "lightning_dopt.export"
"""Entry of a checkpoint that describes its model."""
GROUP_BYTES = 1 << 18
"""Small tensors share a blob up to this size."""
UNSAVED_BYTES = 1 << 22
"""The most bytes of buffers that are stored although checkpoints leave them out. Large ones are usually masks and caches."""


def constants(loop: Loop, tensors: SiteTensors) -> tuple[bytes, list[Blob]]:
    """Return the packed constants on rank 0, from a checkpoint as the loop writes it. Collective.

    The module's untrained tensors come in separate blobs, so that a machine can download single ones.
    """
    module = loop.module
    present = tensors.present()
    names = {id(present[name]): name for name in tensors.names}

    def aliases_in(state: Mapping[str, Any]) -> dict[str, str]:
        """Return the name of the anchor for each key of a state dict that has one."""
        return {key: names[id(value)] for key, value in state.items() if id(value) in names}

    plain = live_state(module)
    checkpoint = loop.checkpoint_of(plain)
    state = checkpoint["state_dict"]
    # A hook may have converted weights, or left trained ones out.
    if not set(tensors.parameters) <= set(aliases_in(state).values()):
        state = plain
    aliases = aliases_in(state)

    about = checkpoint.get(EXPORT)
    if converted := conversions(module):  # this checkpoint has no states of callbacks
        about = {**(about or {}), "low_rank": converted}
    adapters_only = about is not None and about.get("kind") == "peft"
    untrained = {}
    if not adapters_only:
        untrained = {key: value for key, value in state.items() if key not in aliases}
    source = Pretrained(module)
    rest, references = _gather(untrained, tensors, source)
    others = {id(tensor): name for name, tensor in present.items() if id(tensor) not in names and is_plain(tensor)}
    saved = _describe(untrained, others)
    left_out = _describe({key: value for key, value in plain.items() if key not in untrained}, others)
    first = {name: local(rest.pop(key)) for key, (name, _, _) in saved.items() if key in rest}
    unsaved = set(others.values()).difference(name for name, _, _ in saved.values())
    first |= tensors.read(_may_be_random({name: present[name] for name in sorted(unsaved)}))
    groups = _grouped(first)
    if not tensors.leads:
        return b"", []
    stored = {
        "about": about,
        "aliases": _describe(state, names),
        "rest": {key: value for key, value in rest.items() if isinstance(value, Tensor) or trees.can_be_sent(value)},
        "pretrained": references,
        "models": source.models,
        "untrained": saved,
        "left_out": left_out,
        "groups": [list(group) for group in groups],
    }
    return trees.pack(stored), [Blob.of(trees.chunks(group), rank_zero_warn) for group in groups]


def _describe(state: Mapping[str, Any], names: Mapping[int, str]) -> dict[str, list[Any]]:
    """Return the name, shape and type for each key of a state dict with one of some tensors, which ``names`` has by identity."""
    known = {key: value for key, value in state.items() if id(value) in names}
    return {key: [names[id(value)], list(value.shape), str(value.dtype)] for key, value in known.items()}


def _may_be_random(unsaved: Mapping[str, Tensor]) -> list[str]:
    """Choose the frozen adapters and the small buffers among the tensors that checkpoints leave out. The rest is pretrained."""
    chosen = [name for name in unsaved if "lora_" in name]
    # Elements of one byte are the codes of quantized weights, unless they are flags.
    buffers = [
        name
        for name, tensor in unsaved.items()
        if not isinstance(tensor, nn.Parameter) and (tensor.itemsize > 1 or tensor.dtype == torch.bool)
    ]
    total = 0
    for name in sorted(buffers, key=lambda name: unsaved[name].nbytes):
        total += unsaved[name].nbytes
        if total <= UNSAVED_BYTES:
            chosen.append(name)
    return chosen


def _grouped(tensors: Mapping[str, Tensor]) -> list[dict[str, Tensor]]:
    """Group tensors by size, so that a large one is never downloaded for the sake of another."""
    groups: list[dict[str, Tensor]] = []
    nbytes = 0
    for name in sorted(tensors, key=lambda name: tensors[name].nbytes):
        nbytes += tensors[name].nbytes
        if not groups or nbytes > GROUP_BYTES:
            groups.append({})
            nbytes = tensors[name].nbytes
        groups[-1][name] = tensors[name]
    return groups


def _gather(
    state: Mapping[str, Any], tensors: SiteTensors, source: Pretrained
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return on rank 0 the values that must be stored, and references to those that are pretrained. Collective."""
    names = {id(parameter): name for name, parameter in tensors.named_parameters().items()}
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
