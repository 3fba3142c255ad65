"""Compare a split unit with the whole one, on random weights that every rank can draw."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils import probe as _probe
from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import key
from lightning_dopt._utils.tensors import local, wide
from lightning_dopt.errors import RefusalError

from . import _private
from .layers import OWNER, SHARED, Unit
from .parameters import WHOLE, Cut, Views
from .sums import CHECK, Sums


def signature(unit: Unit, arguments: Any) -> object:
    """Return what units and calls have in common if one comparison holds for them all."""
    shapes = tuple((name, p.shape) for name, p in unit.module.named_parameters())
    needed = tuple(k for k, value in enumerate(_private.flatten(arguments)[0]) if _needs_gradient(value))
    return type(unit.module), shapes, torch.is_grad_enabled(), needed


@contextmanager
def probing(
    module: nn.Module, sums: Sums, device: torch.device, tables: _probe.Tables, precise: bool
) -> Iterator[None]:
    """Within the block, a module runs as a probe, and its sums without a codec."""
    with patched(sums, checking=True), _probe.probing(module, device, tables, precise):
        yield


def differ(
    whole: Sequence[Tensor], split: Sequence[Tensor], sums: Sums, floor: float = 0.0, precise: bool = False
) -> bool:
    """Return whether any rank's results differ by more than rounding. Collective.

    Args:
        whole: The right ones.
        split: Those to check.
        sums: Collectives of the ranks.
        floor: A result is measured against its norm, but at least against this share of the largest norm.
        precise: Whether they were computed without autocast.
    """
    kind = whole[0].device.type
    autocast = torch.is_autocast_enabled(kind) and not precise
    is_coarse = autocast or any(t.is_floating_point() and t.element_size() < 4 for t in whole)
    pairs = [(one.detach().float(), other.detach().float()) for one, other in zip(whole, split, strict=True)]
    norms = torch.stack([one.norm() for one, _ in pairs])
    errors = torch.stack([(a - b).norm() if a.shape == b.shape else a.new_full((), torch.inf) for a, b in pairs])
    wrong = (errors > (0.06 if is_coarse else 1e-3) * norms.clamp(min=floor * norms.max())).any()
    return bool(sums.world.all_reduce_max(wrong.view(1).to(torch.uint8), CHECK).wait())


def compare(
    unit: Unit,
    forward: Callable[..., Any],
    arguments: Any,
    whole: Callable[[], Any],
    others: set[nn.Module],
    sums: Sums,
) -> None:
    """Run a unit whole and split, and compare its output, and the gradients of its inputs and whole parameters. Collective.

    Args:
        unit: The unit, which is split.
        forward: Its method.
        arguments: The positional and keyword arguments of a real call.
        whole: Makes a context in which the unit's code is as it was written.
        others: The modules with parameters that other units have cut.
        sums: Collectives of the ranks.

    Raises:
        ValueError: on all ranks, if they differ on one.
    """
    world, device = sums.world, next(unit.module.parameters()).device

    def run(rank: int | None, precise: bool) -> tuple[list[Tensor], list[Tensor]]:
        tables: dict[nn.Module, Mapping[str, Any]] = {}
        kept: list[tuple[Tensor, Cut]] = []
        for seed, part in enumerate(unit.module.modules()):
            if part in others:
                tables[part] = _widened(part) if precise else part._parameters
                continue
            own = _weights(part, unit, device, seed, precise)  # random weights: no rank holds the whole real ones
            cuts = {key: unit.cuts.get(part, {}).get(key, WHOLE) for key in own}
            own = {key: _leaf(w if rank is None else cuts[key].shard(w, rank, world.size)) for key, w in own.items()}
            kept += [(own[key], cut) for key, cut in cuts.items() if cut.dim is None]
            table = dict(part._parameters.items()) | own
            tables[part] = table if rank is None else Views(table, cuts, world.size, lambda _: True)
        with probing(unit.module, sums, device, tables, precise):
            results, gradients = _results(forward, arguments, [weight for weight, _ in kept], precise)
            for k, (_, cut) in enumerate(kept if gradients and rank is not None else ()):
                if cut.partial:
                    gradients[k] = sums.start(gradients[k] / world.size, CHECK)()
            return results, gradients

    precise = True
    try:
        with whole():
            try:
                right, right_gradients = run(None, precise)
            except RuntimeError:
                if not _probe.is_coarse(device, *(p.dtype for p in unit.module.parameters() if p.is_floating_point())):
                    raise
                precise = False  # FlashAttention's own package has no float32
                right, right_gradients = run(None, precise)
    except Exception as error:
        raise RefusalError(
            f"{OWNER}: {unit.name!r} cannot be compared with its whole form ({_probe.failure(error)}), as when it takes the keys "
            "of another layer; leave it out, as with layers=['*.mlp.*']"
        ) from error
    advice = (
        "between its colwise and rowwise layers each feature or head must be computed on its own, with sizes taken from the "
        "tensors or from num_heads; correct layers=, or leave it out there"
    )
    try:
        split, gradients = run(world.rank, precise)
    except Exception as error:
        raise RefusalError(
            f"{OWNER}: {unit.name!r} fails when it is split ({_probe.failure(error)}): {advice}"
        ) from error
    if differ(right, split, sums, precise=precise):
        raise RefusalError(f"{OWNER}: {unit.name!r} gives another result when it is split: {advice}")
    if gradients and differ(right_gradients, gradients, sums, 0.05, precise):  # that of a bias of keys is only rounding
        raise RefusalError(
            f"{OWNER}: {unit.name!r} gets other gradients when it is split; in layers=, give the modules with parameters between "
            f"its colwise and rowwise layers the style {SHARED!r}"
        )


def _weights(part: nn.Module, unit: Unit, device: torch.device, seed: int, precise: bool) -> dict[str, Tensor]:
    """Whole random values for a module's parameters."""
    cuts: Mapping[str, Cut] = unit.cuts.get(part, {})
    values = {}
    for k, (name, parameter) in enumerate(part._parameters.items()):
        if parameter is None:
            continue
        if not parameter.is_floating_point() or parameter.itemsize == 1:
            values[name] = local(parameter.detach())
            continue
        dtype = wide(parameter.dtype) if precise else parameter.dtype
        value = values[name] = _probe.random_weight(parameter.shape, dtype, device, key(seed, k))
        cut = cuts.get(name, WHOLE)
        if cut.dim is not None:  # so that a norm over all features has quite another value on each rank
            ramp = torch.linspace(0.25, 1.5, value.shape[cut.dim] // cut.parts, device=device).repeat(cut.parts)
            value.movedim(cut.dim, -1).mul_(ramp)
    return values


def _widened(part: nn.Module) -> Mapping[str, Any]:
    """The real parameters of a module that another unit has cut, in at least float32."""
    table: Any = part._parameters
    widened = {name: p if p is None else p.detach().to(wide(p.dtype)) for name, p in table.items()}
    return Views(widened, table.cuts, table.size, table.computes) if isinstance(table, Views) else widened


def _results(
    forward: Callable[..., Any], arguments: Any, weights: list[Tensor], precise: bool
) -> tuple[list[Tensor], list[Tensor]]:
    """A unit's output for a random input with the gradients of its inputs; and the gradients of some weights."""
    values, rebuild = _private.flatten(arguments)
    values = [None if _private.is_cache(value) else value for value in values]
    values = [_probe.widened(value) for value in values] if precise else values
    first = next((k for k, v in enumerate(values) if isinstance(v, Tensor) and v.is_floating_point()), None)
    inputs = []
    for k, value in enumerate(values):
        if k == first or _needs_gradient(value):
            inputs.append(_leaf(_probe.random(value.shape, value.dtype, value.device, 0) if k == first else value))
            values[k] = inputs[-1].clone()  # the unit may change it in place
    args, kwargs = rebuild(values)
    output = next(value for value in _private.flatten(forward(*args, **kwargs))[0] if isinstance(value, Tensor))
    if not output.requires_grad:
        return [output], []
    leaves = [*inputs, *weights]
    needed = [leaf for leaf in leaves if leaf.requires_grad]
    direction = _probe.random(output.shape, output.dtype, output.device, 1)
    found = iter(torch.autograd.grad(output, needed, direction, materialize_grads=True) if needed else ())
    gradients = [next(found) if leaf.requires_grad else torch.zeros_like(leaf) for leaf in leaves]
    return [output, *gradients[: len(inputs)]], gradients[len(inputs) :]


def _leaf(value: Tensor) -> Tensor:
    return value.detach().requires_grad_(torch.is_grad_enabled() and value.is_floating_point())


def _needs_gradient(value: Any) -> bool:
    return isinstance(value, Tensor) and value.requires_grad
