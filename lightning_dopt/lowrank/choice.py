"""Choose which layers of a model are converted, in which way, and with which ranks. Nothing is changed here."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Literal

from torch import nn

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import ranks, stacks, uses
from lightning_dopt.lowrank.ends import ends
from lightning_dopt.lowrank.matrices import Matrix, joined, matrices, obstacles, with_computed_weight
from lightning_dopt.lowrank.method import RECORD, Method
from lightning_dopt.lowrank.ranks import Rank, TargetLayer
from lightning_dopt.lowrank.registry import as_data
from lightning_dopt.lowrank.stacks import Stack

Conversion = dict[str, Any]
"""How one stack is converted, as plain data.

``blocks`` is the name of the stack. ``layers`` has the rank of each layer by its name there, or 0 if it stays dense at the start
of a run. ``plain`` lists those that get plain factors instead of the ``method``'s layer. ``runs`` has the first block and the end
of each run of blocks that the method treats together.
``frozen`` may mark a teacher, and ``init`` a start from pretrained weights.
"""
DEFAULT_BLOCKS = "model.layers"


@dataclass(frozen=True)
class Request:
    """The arguments of :func:`~lightning_dopt.lowrank.convert`."""

    method: Method
    blocks: str = DEFAULT_BLOCKS
    targets: Sequence[str] | None = None
    rank: Rank = None
    budget: int | float | None = None
    profile: Literal["uniform", "middle"] = "uniform"

    def __post_init__(self) -> None:
        check_choice("convert", "profile", self.profile, ("uniform", "middle"))
        if isinstance(self.targets, str):
            raise RefusalError(f"convert(targets={self.targets!r}): must be a list of names")
        if (self.rank is None) == (self.budget is None):
            raise RefusalError(f"convert(rank={self.rank!r}, budget={self.budget!r}): set exactly one of them")
        if self.budget is None and self.profile != "uniform":
            raise RefusalError(
                f"convert(profile={self.profile!r}): needs budget=...; with rank=... set one rank per block"
            )

    def names(self, name: str) -> bool:
        """Return whether the targets include a layer, given its name in its block."""
        return self.targets is None or any(fnmatchcase(name, pattern) for pattern in self.targets)


@dataclass
class Roles:
    """A stack with the runs of its blocks, and the paths of the layers that get plain factors."""

    stack: Stack
    runs: list[range]
    plain: set[str]


def choose(model: nn.Module, request: Request) -> list[Conversion]:
    """Return the conversions for a request. They have no layers if none would become smaller.

    Raises:
        ValueError: no layer can be converted, or the request names something that the model lacks.
    """
    found = stacks_of(model, request.blocks)
    has_named_layers = request.targets is not None or request.blocks not in ("*", DEFAULT_BLOCKS)
    spared = set() if has_named_layers else ends(model, found)

    def is_spared(path: str, growth: int) -> bool:
        # LoRA and Grass add to the weights. They save gradients and moments.
        return path in spared or (not request.method.keeps_weights and growth >= 0)

    return with_ranks(model, roles_in(model, found, request), request, is_spared)


def roles_in(model: nn.Module, found: Sequence[Stack], request: Request) -> list[Roles]:
    """Return the stacks in which a request can convert layers, with only those layers."""
    _check_targets(found, request)
    _leave_dense(model, found, request)
    return [_roles(model, stack, request) for stack in found if stack.weights]


def ranks_of(chosen: Sequence[Conversion]) -> dict[str, int]:
    """Return the rank of each layer by its path."""
    return {joined(each["blocks"], name): rank for each in chosen for name, rank in each["layers"].items()}


def stacks_of(model: nn.Module, blocks: str) -> list[Stack]:
    """Return the stacks that the argument ``blocks`` names."""
    modules = dict(model.named_modules(remove_duplicate=False))
    if blocks == "*" or (blocks == DEFAULT_BLOCKS and not isinstance(modules.get(blocks), stacks.CONTAINERS)):
        _check_untouched(model, blocks)
        found = stacks.stacks_in("", model)
        others = stacks.outside(model, found)
        # Beside the blocks of a transformer these are small projections, in which a low rank would save little.
        if sum(each.weights for each in others) > sum(each.weights for each in found):
            found += others
        return found
    if blocks not in modules:
        possible = [name for name, module in modules.items() if name and isinstance(module, stacks.CONTAINERS)]
        raise RefusalError(
            f"convert(blocks={blocks!r}): {type(model).__name__} has no such module; possible are {possible}"
        )
    container = modules[blocks]
    if not isinstance(container, stacks.CONTAINERS):
        raise RefusalError(f"convert(blocks={blocks!r}): {type(container).__name__} is not a ModuleList or Sequential")
    _check_untouched(container, blocks)
    return stacks.stacks_in(blocks, container) or [each for each in stacks.outside(model, []) if each.path == blocks]


def _check_untouched(scope: nn.Module, blocks: str) -> None:
    if any(RECORD in vars(module) for module in scope.modules()):
        raise RefusalError(f"convert(blocks={blocks!r}): is already converted")
    for name, weight in scope.named_parameters():
        if "lora_A" in name.split("."):
            raise RefusalError(
                "convert: the model already has LoRA adapters; use either those or a low-rank conversion"
            )
        if hasattr(weight, "device_mesh"):
            raise RefusalError(f"convert: {name} is sharded; convert first, then shard")


def _check_targets(found: Sequence[Stack], request: Request) -> None:
    names = list(dict.fromkeys(name for stack in found for block in stack.blocks for name in block))
    for pattern in request.targets or ():
        if not any(fnmatchcase(name, pattern) for name in names):
            raise RefusalError(
                f"convert(targets={request.targets!r}): no block has a matrix {pattern!r}; there are {names}"
            )
    ranks.check_patterns(request.rank, [name for name in names if request.names(name)])


def _leave_dense(model: nn.Module, found: Sequence[Stack], request: Request) -> None:
    """Take the layers out of the stacks that stay as they are."""
    reasons = obstacles(model)
    example = "it has no linear layer or convolution between its first and its last"
    if next(matrices(model), None) is None:
        example = "it has no nn.Linear, no convolution and no stack of experts"
    if computed := next(with_computed_weight(model), None):
        example = f"{computed} computes its weight, as with weight_norm or pruning; remove that first"
    for block in (block for stack in found for block in stack.blocks):
        for name, matrix in list(block.items()):
            if not request.names(name):
                del block[name]
            elif reason := reasons.get(id(matrix.weight)) or _objection(name, matrix, request):
                example = f"{matrix.path} {reason}"
                del block[name]
    if not any(stack.weights for stack in found):
        raise RefusalError(f"convert: no layer of {type(model).__name__} can be converted; {example}")


def _objection(name: str, matrix: Matrix, request: Request) -> str:
    if not (request.method.serves(matrix) or request.method.plain_elsewhere):
        return f"is no layer for {type(request.method).__name__}; use method='factored'"
    rank = ranks.for_name(request.rank, name)
    if rank is None and request.rank is not None and not matrix.is_linear:
        return "matches no pattern of the rank"
    outputs, inputs = matrix.shape
    if ranks.largest(rank) > min(outputs, inputs):
        return f"is {outputs} x {inputs}, its rank must be from 1 to {min(outputs, inputs)}"
    if not matrix.is_linear and matrix.size_at(ranks.largest(rank)) >= matrix.weight.numel():
        return "would not become smaller; lower the rank"
    return ""


def _roles(model: nn.Module, stack: Stack, request: Request) -> Roles:
    method = request.method

    def is_served(matrix: Matrix) -> bool:
        return method.serves(matrix) and (method.equals_matrix or not uses.is_read(model, matrix))

    served = [{name: matrix for name, matrix in block.items() if is_served(matrix)} for block in stack.blocks]
    runs = [range(len(served))] if stack.in_turn else []
    is_named_single = len(served) == 1 and stack.path == request.blocks and stack.in_turn
    if method.links_blocks and not is_named_single:
        runs, served = _chains(stack, served)
    own = {matrix.path for block in served for matrix in block.values()}
    return Roles(stack, runs, {matrix.path for block in stack.blocks for matrix in block.values()} - own)


def _chains(stack: Stack, served: list[stacks.Block]) -> tuple[list[range], list[stacks.Block]]:
    """Return the chains of a stack, and the layers of the blocks in them that pass on their outputs."""
    if not stack.in_turn:
        return [], []
    linked = []
    for member, block in zip(stack.module.children(), served, strict=True):
        linked.append({name: matrix for name, matrix in block.items() if not stacks.is_one_of_many(member, name)})
    chains = list(stacks.chains(stack, linked))
    return [run for run, _ in chains], [{name: linked[k][name] for name in names} for run, names in chains for k in run]


def with_ranks(
    model: nn.Module, chosen: Sequence[Roles], request: Request, is_spared: Callable[[str, int], bool]
) -> list[Conversion]:
    """Give the layers of some stacks their ranks. ``is_spared`` gets a layer's path and the weights that it would gain."""
    method = request.method
    low: list[TargetLayer] = []
    depth = 0
    for roles in chosen:
        starts = {run.start for run in roles.runs}
        for k, block in enumerate(roles.stack.blocks):
            if block and not (method.first_dense and k in starts):
                index = 0 if k in starts else max(k, 1)
                low += [TargetLayer(each.path, name, index, depth, each.as_linear()) for name, each in block.items()]
                depth += 1
    plain = {path: Matrix.at(model, path) for roles in chosen for path in roles.plain}

    def growth(layer: TargetLayer, rank: int) -> int:
        if matrix := plain.get(layer.path):
            return int(matrix.size_at(rank) - matrix.weight.numel())
        before = sum(p.numel() for p in layer.linear.parameters())
        return method.cost(layer.linear, rank, layer.block == 0) - before

    def stays_dense(layer: TargetLayer, rank: int) -> bool:
        return is_spared(layer.path, growth(layer, rank))

    if request.budget is None:
        found = ranks.given(request.rank, low, depth)
    elif low:
        dense = sum(p.numel() for p in model.parameters())

        def total(tried: Sequence[int]) -> int:
            return dense + sum(growth(*each) for each in zip(low, tried, strict=True) if not stays_dense(*each))

        found = ranks.affordable(request.budget, request.profile, low, depth, dense, total)
    else:
        found = []
    rank_of = {layer.path: rank for layer, rank in zip(low, found, strict=True)}
    left = {layer.path: layer for layer in low if stays_dense(layer, rank_of[layer.path])}
    for roles in chosen:
        if method.links_blocks:
            _keep_chains_whole(roles, left, rank_of, growth)
        roles.stack.blocks = [_without(block, left) for block in roles.stack.blocks]
    return [_as_data(roles, rank_of, method) for roles in chosen]


def _without(block: stacks.Block, paths: Collection[str]) -> stacks.Block:
    return {name: matrix for name, matrix in block.items() if matrix.path not in paths}


def _keep_chains_whole(
    roles: Roles, left: dict[str, TargetLayer], rank_of: dict[str, int], growth: Callable[[TargetLayer, int], int]
) -> None:
    """Let a layer stay dense in all blocks of a chain or in none. In the latter case its rank falls until it saves weights."""
    blocks = roles.stack.blocks
    for run in list(roles.runs):
        names = [name for name, matrix in blocks[run.start].items() if matrix.path not in roles.plain]
        for name in names:
            paths = [blocks[k][name].path for k in run if blocks[k][name].path in rank_of]
            if paths and all(path in left for path in paths):
                del blocks[run.start][name]
                continue
            for layer in [left.pop(path) for path in paths if path in left]:
                while rank_of[layer.path] > 1 and growth(layer, rank_of[layer.path]) >= 0:
                    rank_of[layer.path] -= 1
        if names and blocks[run.start].keys().isdisjoint(names):
            roles.runs.remove(run)


def _as_data(roles: Roles, rank_of: dict[str, int], method: Method) -> Conversion:
    stack = roles.stack
    layers = {}
    for matrix in (matrix for block in stack.blocks for matrix in block.values()):
        if matrix.path in rank_of or matrix.path not in roles.plain:
            layers[matrix.path.removeprefix(f"{stack.path}.")] = rank_of.get(matrix.path, 0)
    return {
        "format": FORMAT,
        "method": as_data(method),
        "blocks": stack.path,
        "layers": layers,
        "plain": [name for name in layers if joined(stack.path, name) in roles.plain],
        "runs": [[run.start, run.stop] for run in roles.runs],
    }
