"""Cut a model into stages."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Literal

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt.errors import RefusalError

from .balance import balanced, measured_times, parameter_counts
from .families import BlockStage, Family, block_stages, family_of, family_units, is_custom
from .family_check import check_family
from .stage import SequentialStage, Stage, Unit
from .tied import check_buffers
from .trace import trace, units_of
from .traced import split

How = Literal["auto", "sequential", "blocks", "trace"]
Balance = Literal["parameters", "time"]
Build = Callable[[Sequence[int]], Sequence[Stage]]


def cut(
    model: nn.Module,
    stages: int | None = None,
    at: Sequence[int | str] | None = None,
    balance: Balance = "parameters",
    example: Tensor | None = None,
    how: How = "auto",
    *,
    device: torch.device | None = None,
) -> list[Stage]:
    """Cut a model into stages. Nothing is copied: the stages share the model's modules.

    Either into ``stages`` stages, such that the largest is as small as possible, or right before the modules in ``at``.
    Three kinds of models can be cut:

    * ``"sequential"``: an ``nn.Sequential`` without hooks. Nested ones are cut, too.
    * ``"blocks"``: a model of a known :class:`~.Family`, which has a list of blocks with modules before
      and after it: Llama, Qwen, Mistral, Phi-3, Gemma and GPT-2 of Hugging Face, and classes passed to ``register_family``.
    * ``"trace"``: all other models. The model's forward is traced with ``torch.fx``. Modules that contain no cut stay whole.
      Skip connections that cross a cut are packed into one tensor together with the activation.

    Args:
        model: The model. It takes one tensor with the batch in the first dimension.
        stages: Number of stages.
        at: Where each stage after the first begins, in order: names of modules, such as ``"layers.4"``, or, for an
            ``nn.Sequential``, indices of children.
        balance: The size that ``stages`` balances: ``"parameters"``, or ``"time"`` of forward and backward, measured with
            ``example``. With ``torch.distributed`` initialized, all ranks use the times of rank 0, and all must call this.
        example: An input of the model, for ``balance="time"`` and for traced models if several tensors cross a cut.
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
    units, build = _plan(model, at, example, _kind(model, how))
    if at is not None:
        starts = _starts(model, units, at)
    else:
        count = check_int("cut", "stages", stages, 1)
        if count > len(units):
            raise RefusalError(f"cut(stages={count!r}): the model has only {len(units)} modules")
        if balance == "time" and example is not None:
            starts = balanced(measured_times(model, units, example, device=device), count)
        else:
            starts = balanced(parameter_counts(units), count)
    made = list(build(starts))
    check_buffers(made)
    return made


def cut_points(model: nn.Module, at: Sequence[int | str] | None = None, how: How = "auto") -> list[Unit]:
    """Return the modules of a model that may begin a stage, in order; ``at`` opens the modules that contain these."""
    return _plan(model, at, None, _kind(model, how))[0]


def _kind(model: nn.Module, how: How) -> str:
    check_choice("cut", "how", how, ("auto", "sequential", "blocks", "trace"))
    fits = {"sequential": _open(model), "blocks": family_of(model) is not None, "trace": True}
    kind = next(name for name, fit in fits.items() if fit) if how == "auto" else how
    if not fits[kind]:
        needs = (
            "an nn.Sequential without hooks" if kind == "sequential" else "of a class registered with register_family"
        )
        raise RefusalError(f"cut(model={type(model).__name__}, how={how!r}): must be {needs}")
    return kind


def _plan(
    model: nn.Module, at: Sequence[int | str] | None, example: Tensor | None, kind: str
) -> tuple[list[Unit], Build]:
    """Return the modules that may begin a stage, and a function that builds the stages from their indices."""
    if kind == "sequential":
        units = list(_units(model))
        return units, lambda starts: [SequentialStage(units[a:b]) for a, b in pairwise([0, *starts, len(units)])]
    family = family_of(model) if kind == "blocks" else None
    if family is not None:
        units = family_units(model, family)
        return units, lambda starts: _checked_stages(model, family, starts, example)
    graph = trace(model, [name for name in at or () if isinstance(name, str)])
    return units_of(model, graph), lambda starts: split(model, graph, starts, example)


def _checked_stages(
    model: nn.Module, family: Family, starts: Sequence[int], example: Tensor | None
) -> list[BlockStage]:
    if starts and is_custom(model):
        check_family(model, family, starts, example)
    return block_stages(model, family, starts)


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
