"""The private names of torch that the conversion needs."""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

_FACTOR_LOADER = -1
"""The key of that hook. The keys of torch count up from 0."""


def has_hooks(layer: nn.Module) -> bool:
    """Return whether a module has forward hooks."""
    return bool(layer._forward_hooks or layer._forward_pre_hooks)


def before_loading(module: nn.Module, hook: Callable[..., None]) -> None:
    """Call ``hook(module, state_dict, prefix, ...)`` before a module loads its weights. It is public since torch 2.5."""
    module._register_load_state_dict_pre_hook(hook, with_module=True)  # type: ignore[no-untyped-call]


def set_factor_loader(layer: Any, hook: Callable[..., None] | None) -> None:
    """Call ``hook(state_dict, prefix, ...)`` before a layer loads its weights, in place of an earlier such hook."""
    layer._load_state_dict_pre_hooks.pop(_FACTOR_LOADER, None)
    if hook is not None:
        layer._load_state_dict_pre_hooks[_FACTOR_LOADER] = hook


def remove_our_loading_hooks(module: nn.Module) -> None:
    """Undo :func:`before_loading`. Its handles would not follow a copy of the module."""
    hooks = module._load_state_dict_pre_hooks
    for key, wrapped in list(hooks.items()):
        hook = getattr(wrapped, "hook", None)
        if getattr(getattr(hook, "func", hook), "__module__", "").startswith(f"{__package__}."):
            del hooks[key]


def convolve(layer: Any, x: Tensor, kernel: Tensor) -> Tensor:
    """Apply another kernel with the stride, padding and dilation of a convolution."""
    return layer._conv_forward(x, kernel, None)


def without_workers(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a shallow copy of a loader, without the persistent workers that it may have started."""
    shallow = copy.copy(loader)
    shallow._iterator = None
    return shallow


def after_backward(call: Callable[[], None]) -> None:
    """From a hook of the backward pass, call a function when that pass has ended."""
    torch.autograd.Variable._execution_engine.queue_callback(call)


def with_tensors(layer: nn.Module, state: dict[str, Any], prefix: str) -> nn.Module:
    """Return a shallow copy of a low-rank layer and its parts, with those of its tensors that a state dict has."""
    twin = object.__new__(type(layer))
    for name, value in vars(layer).items():
        vars(twin)[name] = copy.copy(value) if type(value) in (dict, OrderedDict, list, set) else value
    for name, own in layer.named_parameters(recurse=False):
        twin._parameters[name] = nn.Parameter(state.get(prefix + name, own), requires_grad=False)
    for name, buffer in layer._buffers.items():
        twin._buffers[name] = state.get(prefix + name, buffer)
    for name, child in layer.named_children():
        twin._modules[name] = with_tensors(child, state, f"{prefix}{name}.")
    return twin
