"""Find the first layers and the heads of the networks in a model.

All that a network reads or answers passes through them, and a share of their few inputs or outputs would be a rank of 1 or 2.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import nn

from lightning_dopt.lowrank.matrices import Matrix, matrices
from lightning_dopt.lowrank.stacks import Stack, layout

_FEW = 8
"""So many features, or fewer, are data and no hidden state, if the other side of the layer has so many times more."""


def ends(model: nn.Module, found: Sequence[Stack]) -> set[str]:
    """Return the paths of the matrices in some stacks that begin or end a network."""
    everywhere = list(matrices(model))
    of_model = {each.path for each in everywhere[:1] + everywhere[-1:]}
    spared: set[str] = set()
    for stack in found:
        blocks = [block for block in stack.blocks if block]
        layouts = [layout(block) for block in blocks]
        is_list = stack.in_turn or isinstance(stack.module, nn.ModuleList)
        for block in blocks:
            inside = list(block.values())
            if layouts.count(layout(block)) == 1:
                spared |= of_model & {each.path for each in inside}
            # The bare layers of a list count as one block, but are no network of their own.
            are_bare = inside[0].path.rpartition(".")[0] == stack.path
            if is_list and len(inside) > 1 and not are_bare:
                spared.update(_ends_of_member(inside, is_alone=len(blocks) == 1))
            else:
                spared.update(_loose_ends(inside, everywhere))
    return spared


def _ends_of_member(inside: Sequence[Matrix], is_alone: bool) -> Iterator[str]:
    """A block of a stack returns the width that it takes. A member of a list that does not is a network of its own."""
    first, last = inside[0], inside[-1]
    hidden, inputs = first.shape
    takes_data = inputs not in _outputs(inside) or _are_few(inputs, hidden)
    if first.is_linear and (is_alone or takes_data):
        yield first.path
    outputs, hidden = last.shape
    gives_answers = outputs not in _inputs(inside) or _are_few(outputs, hidden)
    if last.is_linear and (is_alone or gives_answers):
        yield last.path


def _loose_ends(candidates: Sequence[Matrix], everywhere: Sequence[Matrix]) -> Iterator[str]:
    """Yield the linear layers with a narrower side that no other layer of the model fits."""
    taken, given = _inputs(everywhere), _outputs(everywhere)
    for matrix in candidates:
        outputs, inputs = matrix.shape
        takes_data = inputs < outputs and (inputs not in given or _are_few(inputs, outputs))
        gives_answers = outputs < inputs and (outputs not in taken or _are_few(outputs, inputs))
        if matrix.is_linear and (takes_data or gives_answers):
            yield matrix.path


def _are_few(features: int, hidden: int) -> bool:
    return features <= _FEW and hidden >= _FEW * features


def _inputs(layers: Sequence[Matrix]) -> set[int]:
    return {each.shape[1] for each in layers}


def _outputs(layers: Sequence[Matrix]) -> set[int]:
    return {each.shape[0] for each in layers}
