"""Run a module so that a comparison of its whole and its split form hides nothing.

Real weights may start at zero or be too small to show a term, and rounding in 16 bits is as large as many errors. So a probe has
random weights of full size, and computes in float32.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import forked_random
from lightning_dopt._utils.tensors import wide

Tables = Mapping[nn.Module, Mapping[str, Any]]
"""For some modules, what takes the place of their table of parameters."""
_PERIOD = 65537
"""Random numbers repeat after so many, a prime: drawing a billion on the host would take seconds."""


def random(shape: torch.Size, dtype: torch.dtype, device: torch.device, seed: int) -> Tensor:
    """Return normal numbers that are equal on all ranks, whatever their devices."""
    count = math.prod(shape)
    drawn = torch.randn(
        min(count, _PERIOD), generator=torch.Generator().manual_seed(seed), dtype=torch.float32, device="cpu"
    )
    return drawn.to(device, dtype).repeat(-(-count // _PERIOD))[:count].view(shape)


def random_weight(shape: torch.Size, dtype: torch.dtype, device: torch.device, seed: int) -> Tensor:
    """Return a matrix that keeps the size of its input, or a vector of numbers around 1."""
    value = random(shape, dtype, device, seed)
    if len(shape) < 2 or math.prod(shape[:-1]) == 1:
        return value.mul_(0.25).add_(1.0)
    return value.div_(math.sqrt(shape[-1] if len(shape) < 4 else math.prod(shape[1:])))


def random_tables(module: nn.Module) -> Tables:
    """Return random weights in at least float32 for all parameters of a module, except quantized ones."""
    made: dict[int, Tensor] = {}
    for seed, p in enumerate(module.parameters()):
        if is_plain(p):
            made[id(p)] = random_weight(p.shape, wide(p.dtype), p.device, seed)
    return {part: {key: made.get(id(p), p) for key, p in part._parameters.items()} for part in module.modules()}


def is_plain(value: Any) -> bool:
    """Whether a value is an ordinary tensor of floating point numbers with 16 bits or more."""
    return type(value) in (Tensor, nn.Parameter) and value.is_floating_point() and value.itemsize > 1


def widened(value: Any) -> Any:
    """Return a tensor of floating point numbers in at least float32, and anything else as it is."""
    return value.to(wide(value.dtype)) if is_plain(value) else value


def is_coarse(device: torch.device, *dtypes: torch.dtype) -> bool:
    """Whether code with tensors of these dtypes computes with less than float32 now."""
    return torch.is_autocast_enabled(device.type) or any(dtype != wide(dtype) for dtype in dtypes)


@contextmanager
def probing(module: nn.Module, device: torch.device, tables: Tables, precise: bool = True) -> Iterator[None]:
    """Within the block, a module has other parameters and no dropout. It keeps no trace in attributes and random numbers.

    Args:
        module: The module.
        device: Device of its tensors.
        tables: Its parameters.
        precise: Whether autocast and TF32 are off, and buffers in at least float32.
    """
    with ExitStack() as stack:
        stack.enter_context(torch.autograd.graph.saved_tensors_hooks(Tensor.detach, _same))  # past checkpointing
        stack.enter_context(forked_random(device))
        # The fast path of torch's own layers does not call attention.
        stack.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
        torch.backends.mha.set_fastpath_enabled(False)
        if precise:
            stack.enter_context(torch.autocast(device.type, enabled=False))
            stack.enter_context(_without_tf32(device))
            stack.callback(torch.set_default_dtype, torch.get_default_dtype())
            torch.set_default_dtype(wide(torch.get_default_dtype()))
            attend = partial(_ungrouped, functional.scaled_dot_product_attention)
            stack.enter_context(patched(functional, scaled_dot_product_attention=attend))
        for part in module.modules():
            own = vars(part)
            stack.callback(_restore, own, dict(own))
            buffers = {key: b if b is None else b.clone() for key, b in part._buffers.items()}
            own["_buffers"] = {key: widened(b) for key, b in buffers.items()} if precise else buffers
            own.update(training=False, _parameters=tables.get(part, part._parameters))
        yield


@contextmanager
def _without_tf32(device: torch.device) -> Iterator[None]:
    backend: Any = torch.backends.cuda.matmul
    name, exact = ("fp32_precision", "ieee") if hasattr(backend, "fp32_precision") else ("allow_tf32", False)
    before = getattr(backend, name) if device.type == "cuda" else exact
    if before != exact:
        setattr(backend, name, exact)
    try:
        yield
    finally:
        if before != exact:
            setattr(backend, name, before)


def repeat_heads(query: Tensor, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
    """Return keys and values with a head for each one of the queries.

    On CUDA only FlashAttention takes grouped queries, and it takes neither masks nor float32. torch would keep all scores.
    """

    def repeated(x: Tensor) -> Tensor:  # repeat_interleave has no deterministic gradient on CUDA
        return x.unsqueeze(-3).expand(*x.shape[:-2], query.shape[-3] // x.shape[-3], -1, -1).flatten(-4, -3)

    return repeated(key), repeated(value)


def _ungrouped(
    usual: Callable[..., Tensor], query: Tensor, key: Tensor, value: Tensor, *args: Any, **options: Any
) -> Tensor:
    if query.is_cuda and options.pop("enable_gqa", False):
        key, value = repeat_heads(query, key, value)
    return usual(query, key, value, *args, **options)


def wrong_rows(whole: Tensor, split: Tensor, start: Tensor | None = None, coarse: bool = False) -> Tensor:
    """Return for each vector along the last axis whether two results differ by more than rounding.

    Args:
        whole: The right result.
        split: The one to check; of another shape, it is wrong everywhere.
        start: The input, if the module adds to it. The change may be small next to it.
        coarse: Whether they were computed with less than float32.
    """
    whole, split = widened(whole.detach()), widened(split.detach())
    if whole.shape != split.shape:
        return whole.new_ones(whole.shape[:-1], dtype=torch.bool)
    change = whole - start if start is not None and start.shape == whole.shape else whole
    allowed = (0.06 if coarse else 2e-3) * change.norm(dim=-1).mean() + 2e-6 * whole.norm(dim=-1)
    return ~((split - whole).norm(dim=-1) <= allowed)


def failure(error: Exception) -> str:
    """Return an error within a probe in one line, for a refusal.

    Raises:
        Exception: the error itself, if it says nothing about the module: one of communication, or a refusal of this package.
    """
    if type(error).__module__.startswith("lightning_dopt"):
        raise error
    return f"{type(error).__name__}: {(str(error).splitlines() or [''])[0]}"


def _restore(attributes: dict[str, Any], before: dict[str, Any]) -> None:
    attributes.clear()
    attributes.update(before)


def _same(tensor: Tensor) -> Tensor:
    return tensor
