"""Changes that are undone: replaced attributes of an object, and buffers that a forward pass has written."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn


def patch(owner: Any, /, **values: Any) -> Callable[[], None]:
    """Give an object or a class attributes of its own, such as functions in place of methods.

    Returns:
        A function that restores what the object had before, also if that was the user's own replacement.
    """
    own = vars(owner)
    before = {name: own[name] for name in values if name in own}
    # An object's __setattr__ is bypassed, since that of a module would register values. A class has no writable dictionary.
    put, drop = (
        (partial(setattr, owner), partial(delattr, owner)) if isinstance(owner, type) else (own.__setitem__, own.pop)
    )
    for name, value in values.items():
        put(name, value)

    def undo() -> None:
        for name in values.keys() & own.keys():
            drop(name)
        for name, value in before.items():
            put(name, value)

    return undo


@contextmanager
def patched(owner: Any, **values: Any) -> Iterator[None]:
    """Within the block, an object has these attributes; see :func:`patch`."""
    undo = patch(owner, **values)
    try:
        yield
    finally:
        undo()


def wrap(stack: ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Let a call of ``owner.name(...)`` be ``wrapper(original, ...)``, until the stack is closed."""
    original = getattr(owner, name)
    stack.callback(patch(owner, **{name: lambda *args, **kwargs: wrapper(original, *args, **kwargs)}))


def wrap_once(owner: Any, name: str, wrapper: Callable[..., Any]) -> Callable[[], None]:
    """Like :func:`wrap` for the next call alone, during which the object can be pickled again. Return what cancels it."""
    original = getattr(owner, name)

    def once(*args: Any, **options: Any) -> Any:  # no functools.wraps: Lightning would unwrap it and call nothing
        undo()
        return wrapper(original, *args, **options)

    undo = patch(owner, **{name: once})
    return undo


def followed_by(then: Callable[[], object]) -> Callable[..., Any]:
    """Return a wrapper that calls ``then`` after the original."""

    def wrapper(original: Callable[..., Any], *args: Any, **options: Any) -> Any:
        result = original(*args, **options)
        then()
        return result

    return wrapper


@contextmanager
def default_environment(**values: str) -> Iterator[None]:
    """Within the block, environment variables that are not set have these values."""
    missing = {name: value for name, value in values.items() if name not in os.environ}
    os.environ.update(missing)
    try:
        yield
    finally:
        for name in missing:
            os.environ.pop(name, None)


@contextmanager
def kept_values(tensors: Iterable[Tensor]) -> Iterator[None]:
    """After the block, tensors have the values that they had before it."""
    # Through `data`: BatchNorm's graph saves its statistics, but does not need their values.
    views = [_unexpanded(tensor.data) for tensor in tensors]
    kept = [view.clone() for view in views]
    try:
        yield
    finally:
        for view, before in zip(views, kept, strict=True):
            view.copy_(before)


@contextmanager
def kept_buffers(module: nn.Module) -> Iterator[None]:
    """After the block, a module has the buffers that it had before it, whether they were written or reassigned."""
    held = [(part, name, buffer) for part in module.modules() for name, buffer in part.named_buffers(recurse=False)]
    try:
        with kept_values(module.buffers()):
            yield
    finally:
        for part, name, buffer in held:
            if getattr(part, name) is not buffer:
                setattr(part, name, buffer)


@contextmanager
def kept_modes(*modules: nn.Module) -> Iterator[None]:
    """After the block, these modules and all their parts are in the mode, training or evaluation, that they had before it."""
    with ExitStack() as stack:
        for part in (part for module in modules for part in module.modules()):
            stack.callback(setattr, part, "training", part.training)
        yield


def _unexpanded(tensor: Tensor) -> Tensor:
    """Each element once: a tensor that ``expand`` has made cannot be written."""
    if tensor.is_sparse or all(tensor.stride()):
        return tensor
    return tensor[tuple(slice(None) if stride else slice(1) for stride in tensor.stride())]


def ignore(*args: Any, **kwargs: Any) -> None:
    """Do nothing, in place of a method such as ``LightningModule.log``."""
