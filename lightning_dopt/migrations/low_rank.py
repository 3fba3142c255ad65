"""What ``LowRank`` and ``lowrank.convert`` have stored, and the layers that the same call has converted in earlier releases.

| release | has converted |
|---|---|
| before 0.5.0 | each ``nn.Linear`` of one stack. It has stored its arguments instead of the layers |
| 0.5.0 | also first layers, heads and layers that grow, but none with a weight that the model's code writes |
| before 0.7.0 | no frozen copy of a network |
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any

from torch import nn

from lightning_dopt.checkpoints.format import State
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import choice, forms, merged, stacks
from lightning_dopt.lowrank.choice import Conversion, Request, ranks_of
from lightning_dopt.lowrank.matrices import joined
from lightning_dopt.lowrank.merging import low_rank_layers, make_dense
from lightning_dopt.lowrank.method import replace_layer
from lightning_dopt.lowrank.registry import from_data

Shapes = dict[str, Any]
"""The shapes of saved weights by their names."""


def state_8(state: State) -> State:
    """The callback had no ``factor_lr`` at first, and its options stood for the one conversion."""
    found = state.get("conversions") or state.get("options") or []
    return {"factor_lr": 1.0} | state | {"conversions": [found] if isinstance(found, dict) else found}


def pickle_8(attributes: State) -> State:
    """A pickled callback lacks the options that were added since."""
    options = {"init": None, "factor_lr": 1.0, "calibration_batches": 16, "merge": None, "convert_copies": None}
    of_a_fit: State = {"_writes": None, "_successors": None, "_first_step": 0, "_without_optimizer": {}, "_refusal": ""}
    return options | attributes | of_a_fit | {"_undecided": {}}


def factors_8(kept: State) -> State:
    """0.6.0 has stored no hashes of the products. Without ``types`` they are not compared."""
    return {"types": None} | kept


def conversion_8(conversion: Conversion) -> Conversion:
    """Arguments name their layers by a pattern, until :func:`for_model` has a model."""
    if "layers" in conversion:
        return conversion
    return conversion | {"layers": {"*": conversion.get("rank")}, "plain": [], "arguments": conversion}


def for_model(conversion: Conversion, model: nn.Module) -> Conversion:
    """Return the layers that stored arguments have chosen in a dense model."""
    if "arguments" not in conversion:
        return conversion
    request = Request(**conversion["arguments"] | {"method": from_data(conversion["method"])})
    return _before_0_5(model, request)[0]


def for_call(weights: State, call: tuple[nn.Module, Request, list[Conversion]]) -> State:
    """Add the ``conversions`` that weights with these ``shapes`` have; none if they have today's, or unknown ones.

    Args:
        weights: They have no format, so only their names and shapes tell.
        call: A model, a request, and the conversions that it gives today.
    """
    model, request, chosen = call
    saved = weights["shapes"]
    has_factors = _saved_ranks(saved)[0] or any(".0.block." in name for name in saved)
    if not has_factors or _has_layers(saved, chosen):
        return weights | {"conversions": []}
    with ExitStack() as stack:
        merged.keep_layers(stack, model)
        for path, layer in low_rank_layers(model).items():
            replace_layer(model, path, forms.dense_twin(layer, {}))  # a merge would change peft's layer for good
        make_dense(model)
        fitting = [each for each in _candidates(saved, model, request, chosen) if _has_layers(saved, each)]
    return weights | {"conversions": fitting[0] if fitting else []}


def _candidates(
    saved: Shapes, model: nn.Module, request: Request, chosen: list[Conversion]
) -> Iterator[list[Conversion]]:
    for blocks in {request.blocks, *(each["blocks"] for each in chosen)}:
        with suppress(RefusalError, AttributeError, IndexError):
            yield _before_0_5(model, replace(request, blocks=blocks))
    with suppress(RefusalError):  # a budget may be too small for those layers
        unspared = before_0_6(model, request)
        yield unspared
        yield _saved_part(saved, chosen, unspared, request.budget is not None)


def _before_0_5(model: nn.Module, request: Request) -> list[Conversion]:
    stack = stacks.stack_at(request.blocks, model.get_submodule(request.blocks))
    names = [name for name, each in stack.blocks[0].items() if type(each.layer) is nn.Linear and request.names(name)]
    if not names or not all(name in block for block in stack.blocks for name in names):
        raise RefusalError(f"convert(blocks={request.blocks!r}): lacks layers that the saved model has converted")
    stack.blocks = [{name: block[name] for name in names} for block in stack.blocks]
    roles = choice.Roles(stack, [range(len(stack.blocks))], set())
    return choice.with_ranks(model, [roles], request, is_spared=lambda *_: False)


def before_0_6(model: nn.Module, request: Request) -> list[Conversion]:
    """Return the choice that includes first layers, heads and layers that grow."""
    roles = choice.roles_in(model, choice.stacks_of(model, request.blocks), request)
    return choice.with_ranks(model, roles, request, is_spared=lambda *_: False)


def _saved_part(
    saved: Shapes, chosen: list[Conversion], unspared: list[Conversion], has_budget: bool
) -> list[Conversion]:
    """Return the layers of a choice that have factors among the saved weights. All its others must be dense there.

    A release has left layers dense if it found a write to their weights in the model's code.
    """
    found, _ = _saved_ranks(saved)
    names = {_unwrapped(name) for name in saved}
    if found.keys() == {_unwrapped(path) for path, rank in ranks_of(chosen).items() if rank}:
        return []  # the same layers with other ranks come from another call
    part = []
    for each in unspared:
        paths = {name: _unwrapped(joined(each["blocks"], name)) for name in each["layers"]}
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
        path = _unwrapped(name)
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
    plain = {_unwrapped(joined(each["blocks"], name)) for each in listed for name in each["plain"]}
    ranks = {_unwrapped(path): rank for path, rank in ranks_of(listed).items() if rank}
    # Without any factors, only the wrapper of CR-Net's single dense block tells such weights from those of a dense model.
    wrappers = tuple(f"{each['blocks']}.0.block." for each in listed)
    is_converted = bool(found) or any(name.startswith(wrappers) for name in saved)
    return is_converted and found == ranks and linked.isdisjoint(plain)


def _unwrapped(path: str) -> str:
    """Return a path without the wrappers that CR-Net puts around blocks."""
    return ".".join(part for part in path.split(".") if part != "block")
