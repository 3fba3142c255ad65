"""Choose the units of fully sharded training for modules that do not call ``fully_shard`` themselves."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from typing import Any, Literal
from weakref import WeakSet

from torch import nn

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, is_overridden
from lightning_dopt.lowrank.crnet import CrossBlock
from lightning_dopt.strategies.sharded.runtime._private import groups_of, parameters_of

STEPS = ("training_step", "validation_step", "test_step", "predict_step")
AfterForward = Literal["free", "node", "keep", "auto"]

SHARDED_HERE: WeakSet[LightningModule] = WeakSet()
"""Modules that :func:`shard` has sharded, for a second fit or validation."""


def units(module: nn.Module, wrap: Sequence[str] | None) -> list[nn.Module]:
    """The submodules that are gathered separately, inner ones first.

    Args:
        module: The whole module.
        wrap: Class names, or names of submodules with ``*`` as a wildcard; ``None`` takes the elements of all lists of modules,
            such as transformer blocks, but not of lists inside them, and none that share parameters with other parts.

    Raises:
        ValueError: an entry of ``wrap`` without a match; units that share parameters, or have no forward.
    """
    chosen = [unit for unit in map(_with_own_forward, _chosen(module, wrap)) if unit is not None]
    while (tie := _tie(module, chosen)) is not None:
        first, other, owners = tie
        if wrap is not None:
            raise RefusalError(f"ShardedStrategy(wrap={wrap!r}): {first} is tied to {other}, which is in another unit")
        chosen = [unit for unit in chosen if unit not in owners]
    return list(dict.fromkeys(chosen))


def _with_own_forward(unit: nn.Module) -> nn.Module | None:
    """The part of a unit that uses its weights only within its forward, and takes any tensor as input."""
    if not isinstance(unit, CrossBlock):
        return unit
    # Its input may carry the outputs of the block before, which fully_shard would drop.
    # Recomputation reads weights from outside.
    return unit.block if unit.method.recompute == "none" else None


def _blocks(module: nn.Module, listed: bool = False) -> Iterator[nn.Module]:
    """The elements of the outermost lists of modules; of elements without a forward, such as nested lists, their parts."""
    for child in module.children():
        if listed and type(child).forward is not nn.Module.forward:
            yield child
        else:
            yield from _blocks(child, listed or isinstance(child, nn.ModuleList))


def _chosen(module: nn.Module, wrap: Sequence[str] | None) -> list[nn.Module]:
    named = [(n, m) for n, m in module.named_modules() if n and any(True for _ in m.parameters())]
    if wrap is None:
        return [block for block in _blocks(module) if any(True for _ in block.parameters())]
    chosen = []
    for entry in wrap:
        found = [m for n, m in named if entry in (c.__name__ for c in type(m).__mro__[:1]) or fnmatchcase(n, entry)]
        if not found:
            raise RefusalError(
                f"ShardedStrategy(wrap={list(wrap)!r}): {entry!r} is neither a class nor a name of a part"
            )
        for part in found:
            if type(part).forward is nn.Module.forward:
                raise RefusalError(
                    f"ShardedStrategy(wrap={list(wrap)!r}): {entry!r} is a {type(part).__name__}, which has no forward"
                )
        chosen += found
    inner_first = sorted(named, key=lambda pair: -pair[0].count("."))
    return [m for _, m in inner_first if any(m is other for other in chosen)]


def _tie(module: nn.Module, chosen: list[nn.Module]) -> tuple[str, str, set[nn.Module]] | None:
    """Two names of one parameter in different units, and these units; ``None`` if there are none."""
    by_name = {name: part for name, part in module.named_modules(remove_duplicate=False) if part in chosen}
    seen: dict[nn.Parameter, tuple[str, nn.Module]] = {}
    for name, parameter in module.named_parameters(remove_duplicate=False):
        path = name
        while path and path not in by_name:
            path = path.rpartition(".")[0]
        owner = by_name.get(path, module)
        first, unit = seen.setdefault(parameter, (name, owner))
        if unit is not owner:
            return first, name, {unit, owner}
    return None


def refuse_mixed_dtypes(module: nn.Module) -> None:
    """Refuse units with trainable parameters of several dtypes, which ``fully_shard`` cannot reduce in one message.

    Raises:
        ValueError: a unit has several dtypes.
    """
    names = {id(p): name for name, p in module.named_parameters()}
    for group in groups_of(module):
        trained = {p.dtype: names.get(id(p), "a parameter") for p in parameters_of(group) if p.requires_grad}
        if len(trained) > 1:
            both = " and ".join(f"{name} is {dtype}" for dtype, name in trained.items())
            raise RefusalError(
                f"ShardedStrategy: {both}, but the trained weights of a unit need one dtype; take precision='bf16-mixed', or "
                "part them with wrap"
            )


def shard(
    module: LightningModule, wrap: Sequence[str] | None, mesh: Any, after_forward: AfterForward, node_size: int
) -> None:
    """Call ``fully_shard`` on the units of a module, then on the module, and register its steps as forward methods."""
    from torch.distributed.fsdp import FSDPModule, fully_shard, register_fsdp_forward_method

    choices = {"free": True, "node": node_size, "keep": False}
    for unit in units(module, wrap):
        if not isinstance(unit, FSDPModule):  # as split experts are
            fully_shard(unit, mesh=mesh, reshard_after_forward=choices[after_forward])
    fully_shard(module, mesh=mesh)
    for step in STEPS:
        if is_overridden(step, module):
            register_fsdp_forward_method(module, step)
    SHARDED_HERE.add(module)
