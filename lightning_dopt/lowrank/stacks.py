"""The stacks of blocks in a model, with the matrices of each block."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from torch import nn

from lightning_dopt.lowrank.matrices import Matrix, joined, matrices

CONTAINERS = (nn.ModuleList, nn.Sequential)
Block = dict[str, Matrix]
"""Matrices by their names within a block."""


@dataclass
class Stack:
    """A list of blocks, or a module with layers outside any such list.

    Attributes:
        path: Its name in the model.
        module: The module.
        blocks: The matrices of each member. Layers outside a list count as one block.
        in_turn: Whether the members are blocks of one kind that run one after another.
    """

    path: str
    module: nn.Module
    blocks: list[Block] = field(default_factory=list)
    in_turn: bool = False

    @property
    def weights(self) -> int:
        """The elements of all its matrices."""
        return sum(matrix.weight.numel() for block in self.blocks for matrix in block.values())


def stack_at(path: str, container: nn.Module) -> Stack:
    """Return a list of blocks with all matrices in it."""
    blocks = []
    for child, member in container.named_children():
        inside = {each.path: each for each in matrices(member)}
        blocks.append({name: Matrix(joined(path, child, name), m.layer, m.parameter) for name, m in inside.items()})
    members = list(container.children())
    are_called = all(type(member).forward is not nn.Module.forward for member in members)
    # A module that is listed twice has only one entry.
    are_distinct = isinstance(container, CONTAINERS) and len(members) == len(container)
    return Stack(path, container, blocks, are_called and are_distinct and "expert" not in path.lower())


def stacks_in(path: str, module: nn.Module) -> list[Stack]:
    """Return the stacks in a module. A list of stages has those of the stages, and is itself one for the layers between."""
    stack = stack_at(path, module) if isinstance(module, CONTAINERS) else None
    if stack is not None and len(stack.blocks) > 1 and _has_equal_blocks(stack):
        return [stack]
    inner = [each for name, child in module.named_children() for each in stacks_in(joined(path, name), child)]
    if stack is None or not _has_blocks(stack):
        return inner
    inner = [each for each in inner if "expert" not in each.path.lower()]
    if not any(each.in_turn and _has_similar_neighbors(each) for each in inner):
        return [stack]
    taken = {matrix.path for each in inner for block in each.blocks for matrix in block.values()}
    between = [{name: matrix for name, matrix in block.items() if matrix.path not in taken} for block in stack.blocks]
    return [*inner, Stack(path, module, between)]


def _has_blocks(stack: Stack) -> bool:
    """Return whether a list repeats a kind of block, and is not just a stem, a body and a head."""
    kinds = [type(member) for member, block in zip(stack.module.children(), stack.blocks, strict=True) if block]
    is_list = isinstance(stack.module, nn.ModuleList) or len(kinds) == len(stack.blocks)
    return bool(kinds) and (is_list or len(set(kinds)) < len(kinds))


def layout(block: Block) -> set[tuple[str, tuple[int, int]]]:
    """Return the names and shapes of the matrices in a block."""
    return {(name, matrix.shape) for name, matrix in block.items()}


def _has_equal_blocks(stack: Stack) -> bool:
    return all(block and layout(block) == layout(stack.blocks[0]) for block in stack.blocks)


def _has_similar_neighbors(stack: Stack) -> bool:
    return any(layout(one) & layout(other) for one, other in pairwise(stack.blocks))


def outside(model: nn.Module, stacks: Sequence[Stack]) -> list[Stack]:
    """Return the layers in none of the stacks by their modules, without the model's first and last layer and its heads."""
    taken = {matrix.path for stack in stacks for block in stack.blocks for matrix in block.values()}
    vocabularies = {layer.num_embeddings for layer in model.modules() if isinstance(layer, nn.Embedding)}
    found: dict[str, Stack] = {}
    for matrix in list(matrices(model))[1:-1]:
        parent, _, name = matrix.path.rpartition(".")
        is_head = matrix.shape[0] in vocabularies
        if matrix.path not in taken and not is_head and all(parent != stack.path for stack in stacks):
            found.setdefault(parent, Stack(parent, model.get_submodule(parent), [{}])).blocks[0][name] = matrix
    return list(found.values())


def chains(stack: Stack, linked: Sequence[Block]) -> Iterator[tuple[range, set[str]]]:
    """Yield the runs of blocks that can pass on outputs, each with the names of the layers that all of them have alike.

    Args:
        stack: The stack.
        linked: The layers of each block that may take part.
    """
    kinds = [type(member) for member in stack.module.children()]
    first = 0
    while first < len(linked):
        common = layout(linked[first])
        end = first + 1
        while end < len(linked) and kinds[end] is kinds[first]:
            shared = common & layout(linked[end])
            if 2 * _size(shared) <= _size(layout(linked[first])):
                break
            common = shared
            end += 1
        if end - first > 1:
            yield range(first, end), {name for name, _ in common}
        first = end


def _size(layers: set[tuple[str, tuple[int, int]]]) -> int:
    return sum(outputs * inputs for _, (outputs, inputs) in layers)


def is_one_of_many(block: nn.Module, name: str) -> bool:
    """Return whether a layer of a block belongs to one of several equal parts, such as experts, which need not all run."""
    parts = name.split(".")
    for end in range(1, len(parts)):
        inner = block.get_submodule(".".join(parts[:end]))
        has_several = isinstance(inner, nn.ModuleList | nn.ModuleDict) and len(inner) > 1
        if has_several and _has_equal_blocks(stack_at("", inner)):
            return True
    return False
