"""Tensors of stages on other ranks: they have a name, a shape and a dtype, but no values."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from lightning_dopt._utils import user_code
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import grad_norm
from lightning_dopt.strategies.base.whole import WAY, tensors_of

_DESCRIBE = frozenset(
    """__set__ __delete__ __len__ __dir__ size dim ndimension numel nelement element_size stride storage_offset get_device
    untyped_storage is_floating_point is_complex is_signed is_inference is_shared is_pinned is_conj is_neg
    requires_grad_ register_hook register_post_accumulate_grad_hook _is_view _has_compatible_shallow_copy_type
    empty_like zeros_like ones_like full_like rand_like randn_like new_empty new_zeros new_ones new_full new_tensor""".split()  # noqa: SIM905
)
"""Calls that need no values."""
_COPY = frozenset("detach clone contiguous to type type_as cpu cuda half bfloat16 float double".split())  # noqa: SIM905
_WRITE = ("__setitem__", "__iadd__", "__isub__", "__imul__", "__itruediv__", "__idiv__")
_NEAREST_CALLERS = 5


class Absent(Tensor):
    """A tensor without values. Reading it raises a ``ValueError`` that says what to do.

    Its copies are absent, too. Writing to it does nothing: the rank that has the values runs the same code.
    """

    model_name: str
    """The name of the parameter or buffer in the module."""
    usual_class: type[Tensor] = Tensor

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        first = args[0] if args else next(iter(kwargs.values()))
        with torch._C.DisableTorchFunctionSubclass():
            if name in _DESCRIBE or (name in ("to", "type_as") and not is_absent(first)):
                return func(*args, **kwargs)
            if name == "equal" and all(isinstance(tensor, nn.Parameter) for tensor in args):
                return args[0] is args[1]  # BaseFinetuning looks for a parameter in an optimizer that way
            if isinstance(first, Absent):
                if name == "__get__":
                    if getattr(func.__self__, "__name__", "") == "grad" and first.requires_grad:
                        _check_reader_of_gradient(first.model_name, sys._getframe(1))
                    value = func(first)
                    return first._copy(value) if isinstance(value, Tensor) and value is not first.grad else value
                if name == "__deepcopy__":
                    return first._copy(first.detach())
                if name in _COPY:
                    return first._converted(func, args[1:], kwargs)
                if name in _WRITE or (name.endswith("_") and not name.endswith("__")):
                    return first
                if name in ("__repr__", "__format__"):
                    return f"<'{first.model_name}' of shape {tuple(first.shape)}, on another rank>"
        absent = next(leaf for leaf in tree_leaves((args, kwargs)) if is_absent(leaf))
        raise RefusalError(
            f"PipelineStrategy: '{absent.model_name}' is on another rank; put code that needs all weights into {WAY}; in place of "
            "a penalty on weights in training_step take the optimizer's weight_decay"
        )

    def _converted(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Copy or convert one element in place of all."""
        one = _nothing(self, self.device, ())
        made = func(one, *args, **{key: value for key, value in kwargs.items() if key != "memory_format"})
        if made is one:
            return self
        return self._copy(made.expand(self.shape)) if isinstance(made, Tensor) else made

    def _copy(self, tensor: Tensor) -> Absent:
        made = tensor.detach().as_subclass(Absent)
        made.model_name = self.model_name
        return made


class _AbsentParameter(Absent, nn.Parameter):
    """A parameter without values."""


def _check_reader_of_gradient(name: str, frame: FrameType | None) -> None:
    """Refuse or warn if the code in ``frame`` takes this rank's gradients for those of the whole model.

    An optimizer reads ``grad``, finds ``None`` and rightly skips the parameter. ``clip_grad_norm_`` does exactly the same, and
    gets a wrong norm. Only the stack tells them apart: that function has no hook, does not go through ``__torch_function__``,
    and cannot be replaced where a script has imported it by name. The same few frames show a hook of Lightning that reads
    gradients itself. They never change a result.
    """
    callers: list[Any] = []
    while frame is not None and len(callers) < _NEAREST_CALLERS:
        if frame.f_code is grad_norm.__code__:
            raise RefusalError(
                f"PipelineStrategy: grad_norm() would miss the gradient of '{name}', which is on another rank; remove the call"
            )
        caller = frame.f_code.co_name
        # Lightning calls hooks from functions named _call_*. The hook itself may have any name, as a lambda does.
        if caller.startswith("_call_"):
            caller = frame.f_locals.get("hook_name", caller)
        callers.append(caller)
        frame = frame.f_back
    if "clip_grad_norm_" in callers:
        raise RefusalError(
            f"PipelineStrategy: the gradient of '{name}' is on another rank; clip with Trainer(gradient_clip_val=...), which takes "
            "the norm over all stages"
        )
    if "on_after_backward" in callers or "on_before_optimizer_step" in callers:
        user_code.warn(
            "PipelineStrategy: a hook reads gradients, but those of stages on other ranks are None here; a norm of the others is "
            "that of this rank's stages only"
        )


def is_absent(value: object) -> bool:
    """Whether something is a tensor without values."""
    return isinstance(value, Absent)


def empty_out(tensor: Tensor, name: str, device: torch.device) -> None:
    """Free the values of a parameter or buffer. It stays the same object, which optimizers and stages refer to."""
    if not is_absent(tensor):
        vars(tensor).update(model_name=name, usual_class=type(tensor))
        tensor.__class__ = _AbsentParameter if isinstance(tensor, nn.Parameter) else Absent
    tensor.data = _nothing(tensor, device, tensor.shape)


def fill_in(tensor: Tensor, values: Tensor) -> None:
    """Undo :func:`empty_out`."""
    if isinstance(tensor, Absent):
        tensor.__class__ = tensor.usual_class  # type: ignore[assignment]
        vars(tensor).pop("model_name")
        vars(tensor).pop("usual_class", None)
    tensor.data = values


@contextmanager
def explained() -> Iterator[None]:
    """Within the block, an error for an absent tensor keeps its one line, also if ``load_state_dict`` has wrapped it."""
    try:
        yield
    except RuntimeError as error:
        found = re.search(r"PipelineStrategy: '[^']*' is on another rank.*?weight_decay", str(error))
        if found is None or not str(error).startswith("Error(s) in loading"):
            raise
        raise RefusalError(found[0]) from error


@contextmanager
def readable(module: nn.Module) -> Iterator[None]:
    """Within the block, absent tensors read as NaN, for code that only follows shapes."""
    absent = [(name, tensor) for name, tensor in tensors_of(module) if is_absent(tensor)]
    for _, tensor in absent:
        fill_in(tensor, _nothing(tensor, tensor.device, tensor.shape))
    try:
        yield
    finally:
        for name, tensor in absent:
            empty_out(tensor, name, tensor.device)


def _nothing(like: Tensor, device: torch.device, shape: Sequence[int]) -> Tensor:
    """A tensor with one element of memory."""
    value = float("nan") if like.is_floating_point() else 0
    return torch.full((), value, dtype=like.dtype, device=device).expand(tuple(shape))
