"""Cut a model into stages."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt.errors import RefusalError

from .balance import balanced, measured_times, parameter_counts
from .calls import Call
from .family_check import check_family, check_found
from .found import INSTEAD, find_family
from .found_stage import found_stages
from .registered import (
    BlockStage,
    Family,
    family_units,
    is_custom,
    is_of_transformers,
    registered_family,
    registered_stages,
)
from .stage import SequentialStage, Stage, Unit
from .stand_ins import is_stack
from .tied import check_buffers
from .trace import UntraceableError, trace, units_of
from .traced import split

How = Literal["auto", "sequential", "blocks", "trace"]
Balance = Literal["parameters", "time"]
Build = Callable[[Sequence[int]], Sequence[Stage]]


class _Cuts(NamedTuple):
    """The modules that may begin a stage, their sizes, and a function that builds the stages from their indices."""

    units: list[Unit]
    sizes: list[float]
    build: Build


def cut(
    model: nn.Module,
    stages: int | None = None,
    at: Sequence[int | str] | None = None,
    balance: Balance = "parameters",
    example: Tensor | Call | None = None,
    how: How = "auto",
    *,
    device: torch.device | None = None,
) -> list[Stage]:
    """Cut a model into stages. Nothing is copied: the stages share the model's modules.

    Either into ``stages`` stages, such that the largest is as small as possible, or right before the modules in ``at``.
    Three kinds of models can be cut:

    * ``"sequential"``: an ``nn.Sequential`` without hooks. Nested ones are cut, too.
    * ``"blocks"``: a model with a list of blocks. A forward pass shows where only the hidden state passes on, unless the class
      was given to ``register_family``. Models of Hugging Face are cut so, and those that take masks or cannot be traced.
    * ``"trace"``: all other models. The model's forward is traced with ``torch.fx``. Modules that contain no cut stay whole.
      Skip connections that cross a cut are packed into one tensor together with the activation.

    Args:
        model: The model. Its tensors have the batch in the first dimension.
        stages: Number of stages.
        at: Where each stage after the first begins, in order: names of modules, such as ``"layers.4"``, or, for an
            ``nn.Sequential``, indices of children.
        balance: The size that ``stages`` balances: ``"parameters"``, or ``"time"`` of forward and backward, measured with
            ``example``. With ``torch.distributed`` initialized, all ranks use the times of rank 0, and all must call this.
        example: An input of the model, or all its arguments as a ``Call``. It is needed for ``balance="time"``, to find the
            blocks of a model that takes more than tokens, and for a traced model if several tensors cross a cut.
        how: One of the three kinds; ``"auto"`` uses the first that fits.
        device: Where times are measured, with a copy of one module at a time; ``None`` measures where the model is.

    Raises:
        ValueError: Not exactly one of ``stages`` and ``at``; more stages than modules; an unknown or misplaced cut; the model
            is not of the kind ``how`` or cannot be traced; a value that crosses a cut cannot be sent; running statistics of
            batch normalization would be in two stages.
    """
    check_choice("cut", "balance", balance, ("parameters", "time"))
    if (stages is None) == (at is None):
        raise RefusalError(f"cut(stages={stages!r}, at={at!r}): give exactly one of them")
    if balance == "time" and (stages is None or example is None):
        raise RefusalError("cut(balance='time'): needs stages=... and example=..., an input to measure with")
    call = None if example is None else Call.of(example)
    units, sizes, build = _cuts(model, at, call, how)
    if at is not None:
        starts = _starts(model, units, at)
    else:
        count = check_int("cut", "stages", stages, 1)
        if count > len(units):
            raise RefusalError(
                f"cut(stages={count!r}): the model has only {len(units)} modules that can begin a stage; "
                f"take fewer stages, or {INSTEAD}"
            )
        if balance == "time" and example is not None:
            starts = balanced(measured_times(model, units, example, device=device), count)
        else:
            starts = balanced(sizes, count)
    made = list(build(starts))
    check_buffers(made)
    return made


def cut_points(model: nn.Module, at: Sequence[int | str] | None = None, how: How = "auto") -> list[Unit]:
    """Return the modules of a model that may begin a stage, in order; ``at`` opens the modules that contain these."""
    return _cuts(model, at, None, how).units


def _cuts(model: nn.Module, at: Sequence[int | str] | None, call: Call | None, how: How) -> _Cuts:
    check_choice("cut", "how", how, ("auto", "sequential", "blocks", "trace"))
    family = registered_family(model)
    has_blocks = family is not None or any(map(is_stack, model.modules()))
    owner = f"cut(model={type(model).__name__}, how={how!r})"
    if how == "sequential" and not _open(model):
        raise RefusalError(f"{owner}: must be an nn.Sequential without hooks")
    if how == "blocks" and not has_blocks:
        raise RefusalError(f"{owner}: must be of a class registered with register_family, or have a list of blocks")

    if how in ("auto", "sequential") and _open(model):
        units = list(_units(model))
        return _Cuts(units, parameter_counts(units), partial(_sequential_stages, units))
    takes_more = call is not None and not call.is_one_tensor
    if how != "trace" and (is_of_transformers(model) or (takes_more and has_blocks)):
        return _found_cuts(model, call)
    example = None if call is None or takes_more else call.first
    if how != "trace" and family is not None:
        units = family_units(model, family)
        return _Cuts(units, parameter_counts(units), lambda starts: _checked_stages(model, family, starts, example))
    if how == "blocks":
        return _found_cuts(model, call)
    try:
        graph = trace(model, [name for name in at or () if isinstance(name, str)])
    except UntraceableError:
        if how == "trace" or not has_blocks:
            raise
        return _found_cuts(model, call)
    units = units_of(model, graph)
    return _Cuts(units, parameter_counts(units), lambda starts: split(model, graph, starts, example))


def _sequential_stages(units: Sequence[Unit], starts: Sequence[int]) -> list[Stage]:
    return [SequentialStage(units[a:b]) for a, b in pairwise([0, *starts, len(units)])]


def _found_cuts(model: nn.Module, call: Call | None) -> _Cuts:
    family = find_family(model, call)

    def build(starts: Sequence[int]) -> Sequence[Stage]:
        check_found(family, starts)
        return found_stages(family, starts)

    return _Cuts([(name, family.frame.units[name]) for name in family.groups], family.sizes(), build)


def _checked_stages(
    model: nn.Module, family: Family, starts: Sequence[int], example: Tensor | None
) -> list[BlockStage]:
    if starts and is_custom(model):
        check_family(model, family, starts, example)
    return registered_stages(model, family, starts)


def _open(module: nn.Module) -> bool:
    """Whether a module's children may be run one by one instead of the module itself."""
    return type(module) is nn.Sequential and not module._forward_hooks and not module._forward_pre_hooks


def _units(model: nn.Module, prefix: str = "") -> Iterator[Unit]:
    for name, child in model._modules.items():  # named_children() leaves out the repeats of a module
        assert child is not None
        if _open(child) and child._modules:
            yield from _units(child, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", child


def _starts(model: nn.Module, units: Sequence[Unit], at: Sequence[int | str]) -> list[int]:
    """The index of the unit that each cut is before."""
    names = list(model._modules)
    starts = [0]
    for where in at:
        if isinstance(where, int) and not isinstance(model, nn.Sequential):
            raise RefusalError(
                f"cut(at={list(at)!r}): {type(model).__name__} is not an nn.Sequential, use names instead of {where}"
            )
        if isinstance(where, int) and not 0 < where < len(names):
            raise RefusalError(f"cut(at={list(at)!r}): {where} must be an index from 1 to {len(names) - 1}")
        name = names[where] if isinstance(where, int) else where
        found = [k for k, (unit, _) in enumerate(units) if unit == name or unit.startswith(f"{name}.")]
        if not found:
            known = ", ".join(unit for unit, _ in units)
            raise RefusalError(f"cut(at={list(at)!r}): no module {name!r} can begin a stage; possible are {known}")
        if found[0] <= starts[-1]:
            raise RefusalError(
                f"cut(at={list(at)!r}): the stage that begins with {name!r} would leave no modules for the stage before it"
            )
        starts.append(found[0])
    return starts[1:]
