"""Find the means that a loss takes, with their denominators, and scale them."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from types import CodeType, FrameType
from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from typing_extensions import override

_DIVISIONS = ("div", "divide", "true_divide", "__truediv__")
_IN_PLACE = ("div_", "__itruediv__", "__idiv__")
_OWN_CALLERS = "lightning_dopt.strategies."
"""Modules that reach the same loss in several ways, and so are no part of a :class:`MeanLocation`."""


class MeanLocation(NamedTuple):
    """A place in the code of a loss that takes a mean."""

    stack: tuple[Hashable, ...]
    """The calls that lead to it, each as a place in a file."""
    repeat: int
    """How often the same run has been there before."""


Scale = Callable[[MeanLocation, float], float]
"""Gets the location and the denominator of a mean, and returns a factor for it."""


def with_scaled_means(loss: Callable[[], Tensor], scale: Scale) -> Tensor:
    """Run a loss, and multiply each mean in it by a factor.

    Means are torch's losses with ``reduction="mean"``, ``mean()`` of all elements, and divisions by one number, as far as they
    have a gradient. A factor of 0 gives zero, also in place of the NaN of an empty mean.
    """
    with _Means(scale, sys._getframe()):
        return loss()


def zero_of(tensor: Tensor) -> Tensor:
    """Return a loss of zero that depends on a tensor, whatever its values are."""
    return tensor.unsqueeze(0)[:0].sum()  # an empty sum; a product with zero would keep NaN


class _Means(TorchFunctionMode):
    def __init__(self, scale: Scale, outermost: FrameType) -> None:
        self._scale = scale
        self._outermost = outermost
        self._repeats: Counter[tuple[Hashable, ...]] = Counter()

    @override
    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        count = _denominator(func, name, args, kwargs)
        factor = 1.0 if count is None else self._scale(self._location(), count)
        if factor == 1.0:
            return func(*args, **kwargs)
        if name in _IN_PLACE:
            if factor:
                return func(*args, **kwargs).mul_(factor)
            return args[0].mul_(0.0)
        if factor:
            return func(*args, **kwargs) * factor
        if name in _DIVISIONS:
            return args[0] * 0.0
        return zero_of(args[0])

    def _location(self) -> MeanLocation:
        """Identify the present mean by the calls that lead to it from the loss.

        The same mean must be recognized in each micro-batch, and torch tells a mode only the function and its arguments. Counting
        calls would not do: a loss may skip a term for one micro-batch, and all later means would then get wrong denominators.
        The stack only serves as a key.
        """
        calls = []
        frame: FrameType | None = sys._getframe(2)
        while frame is not None and frame is not self._outermost:
            if not frame.f_globals.get("__name__", "").startswith(_OWN_CALLERS):
                calls.append(_place(frame.f_code, frame.f_lasti))
            frame = frame.f_back
        stack = tuple(calls)
        self._repeats[stack] += 1
        return MeanLocation(stack, self._repeats[stack] - 1)


@lru_cache(maxsize=4096)
def _place(code: CodeType, instruction: int) -> Hashable:
    """The place of a call in its file. Since Python 3.11 the instruction that makes a call changes once it has run often."""
    if sys.version_info >= (3, 11):
        return code.co_filename, next(islice(code.co_positions(), instruction // 2, None))
    return code.co_filename, code.co_firstlineno, instruction


def _denominator(func: Any, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> float | None:
    """The number that a call divides by, up to a constant factor; ``None`` if it is no mean with a gradient."""
    reduction = kwargs.get("reduction")
    if reduction not in ("mean", "batchmean") and name not in ("mean", *_DIVISIONS, *_IN_PLACE):
        return None
    if not args or not any(isinstance(value, Tensor) and value.requires_grad for value in args[:2]):
        return None
    first = args[0]
    if name == "mean":
        return float(first.numel()) if first.dim() == 1 or (first.dim() and _takes_all(args, kwargs)) else None
    if reduction is None:
        return _divisor(first, args[1]) if len(args) == 2 and not kwargs.get("rounding_mode") else None
    weight = kwargs.get("weight")
    if func in (functional.cross_entropy, functional.nll_loss) and not args[1].is_floating_point():
        counted = args[1] != kwargs.get("ignore_index", -100)
        return float(counted.sum() if weight is None else weight[args[1][counted].long()].double().sum())
    if func in (functional.mse_loss, functional.l1_loss) and weight is not None:
        return float(weight.double().sum())
    return float(len(first) if reduction == "batchmean" else first.numel())


def _takes_all(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    return len(args) == 1 and kwargs.get("dim") is None and kwargs.get("axis") is None


def _divisor(dividend: Any, divisor: Any) -> float | None:
    if isinstance(divisor, Tensor):
        if divisor.numel() != 1 or divisor.requires_grad or divisor.is_complex():
            return None
    elif not isinstance(divisor, int | float):
        return None
    if 0 < divisor <= 1 and not dividend.any():  # an empty sum, divided by ``count.clamp(min=1)`` or ``count + eps``
        return 0.0
    return float(divisor)
