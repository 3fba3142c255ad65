"""Forward passes that leave no trace in the buffers of a module."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from torch import Tensor, nn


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


def _unexpanded(tensor: Tensor) -> Tensor:
    """Each element once: a tensor that ``expand`` has made cannot be written."""
    if tensor.is_sparse or all(tensor.stride()):
        return tensor
    return tensor[tuple(slice(None) if stride else slice(1) for stride in tensor.stride())]
