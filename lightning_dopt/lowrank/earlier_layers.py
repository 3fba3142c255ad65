"""Tell from saved weights whether the same call has converted other layers in an earlier release."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from torch import nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.choice import Conversion, Request, choose, choose_as_before, ranks_of
from lightning_dopt.lowrank.matrices import joined, without_wrappers

Shapes = dict[str, Any]
"""The shapes of saved weights by their names."""


def before_0_5(model: nn.Module, request: Request, chosen: Sequence[Conversion]) -> list[Conversion]:
    """Return the conversions of which a release before 0.5.0 may have made one."""
    found = []
    for blocks in {request.blocks, *(each["blocks"] for each in chosen)}:
        with suppress(RefusalError, AttributeError, IndexError):
            found += choose_as_before(model, replace(request, blocks=blocks))
    return found


def before_0_6(model: nn.Module, request: Request) -> list[Conversion]:
    """Return the choice that includes first layers, heads and layers that grow."""
    try:
        return choose(model, request, spares=False)
    except RefusalError:  # a budget may be too small for those layers
        return []


def of_run(shapes: Shapes, model: nn.Module, request: Request, chosen: list[Conversion]) -> list[Conversion]:
    """Return the conversions that give a dense model the trained weights of a run: earlier ones, or else the ``chosen``."""
    oldest = before_0_5(model, request, chosen)
    trained = [each for each in chosen if not each.get("frozen")]
    return that_fit(shapes, trained, oldest, before_0_6(model, request), request.budget is not None) or chosen


def that_fit(
    saved: Shapes, chosen: list[Conversion], oldest: list[Conversion], unspared: list[Conversion], has_budget: bool
) -> list[Conversion]:
    """Return the earlier conversions that saved weights have; none if they have the ``chosen`` ones, or unknown ones.

    Args:
        saved: The weights.
        chosen: The conversions of today.
        oldest: Those of :func:`before_0_5`.
        unspared: Those of :func:`before_0_6`.
        has_budget: Whether the ranks depend on which layers are converted.
    """
    if _has_layers(saved, chosen):
        return []
    candidates = [*([each] for each in oldest), unspared, _saved_part(saved, chosen, unspared, has_budget)]
    return next((each for each in candidates if _has_layers(saved, each)), [])


def _saved_part(
    saved: Shapes, chosen: list[Conversion], unspared: list[Conversion], has_budget: bool
) -> list[Conversion]:
    """Return the layers of a choice that have factors among the saved weights. All its others must be dense there.

    A release has left layers dense if it found a write to their weights in the model's code.
    """
    found, _ = _saved_ranks(saved)
    names = {without_wrappers(name) for name in saved}
    if found.keys() == {without_wrappers(path) for path, rank in ranks_of(chosen).items() if rank}:
        return []  # the same layers with other ranks come from another call
    part = []
    for each in unspared:
        paths = {name: without_wrappers(joined(each["blocks"], name)) for name in each["layers"]}
        if not all(path in found or {path, f"{path}.weight"} & names for path in paths.values()):
            return []
        low = {name: rank for name, rank in each["layers"].items() if paths[name] in found}
        if has_budget:
            low = {name: found[paths[name]] for name in low}
        in_blocks = {name.partition(".")[2] for name in low}
        layers = {}
        for name, rank in each["layers"].items():
            if name in low or (rank == 0 and name.partition(".")[2] in in_blocks):
                layers[name] = low.get(name, 0)
        if layers:
            part.append(each | {"layers": layers, "plain": [name for name in each["plain"] if name in layers]})
    return part


def _saved_ranks(saved: Shapes) -> tuple[dict[str, int], set[str]]:
    """Return the rank of each low-rank layer among some weights, and the layers that are linked to an earlier block."""
    found = {}
    linked = set()
    for name, shape in saved.items():
        path = without_wrappers(name)
        if path.endswith(".a") and f"{name[:-1]}b" in saved:
            found[path.removesuffix(".a").removesuffix(".weight_factors").removesuffix("_factors")] = shape[-2]
            if f"{name[:-1]}beta" in saved:
                linked.add(path.removesuffix(".a"))
        for end in (".lora_A.default.weight", ".rows"):
            if path.endswith(end):
                found[path.removesuffix(end)] = shape[0]
    return found, linked


def _has_layers(saved: Shapes, listed: Sequence[Conversion]) -> bool:
    """Return whether the names and shapes of some weights show exactly these low-rank layers."""
    found, linked = _saved_ranks(saved)
    plain = {without_wrappers(joined(each["blocks"], name)) for each in listed for name in each["plain"]}
    ranks = {without_wrappers(path): rank for path, rank in ranks_of(listed).items() if rank}
    # Without any factors, only the wrapper of CR-Net's single dense block tells such weights from those of a dense model.
    wrappers = tuple(f"{each['blocks']}.0.block." for each in listed)
    is_converted = bool(found) or any(name.startswith(wrappers) for name in saved)
    return is_converted and found == ranks and linked.isdisjoint(plain)
