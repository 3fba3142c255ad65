"""Run the blocks of a model on chunks of the batch that take turns (Domino)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from lightning_dopt._utils.patch import patched
from lightning_dopt.errors import RefusalError

from . import _private, check
from .layers import OWNER, Unit, caller
from .sums import Sums
from .turns import take_turns, taking_turns


def stacks_of(model: nn.Module, units: Sequence[Unit]) -> dict[str, nn.Module]:
    """Return the modules that call the lists of blocks with these units, by name; a unit outside of any list stands for itself."""
    names = {part: name for name, part in model.named_modules()}
    found = {}
    for unit in units:
        steps = names[unit.module].split(".")
        paths = [".".join(steps[:k]) for k in range(len(steps) + 1)]
        lists = (path for path in paths if isinstance(model.get_submodule(path), nn.ModuleList | nn.Sequential))
        path = caller(model, next(lists, paths[-1]))
        found[path or type(model).__name__] = model.get_submodule(path)
    return found


class Chunks:
    """Cuts the arguments of a stack of blocks along the batch, and joins the outputs.

    The loss, metrics and logs lie outside of the stack, and so see the whole batch.

    Args:
        count: The number of chunks.

    Source: Wang et al., "Domino: Eliminating Communication in LLM Training via Generic Tensor Slicing and Overlapping", arXiv
    2409.15241, the row-wise split of inputs.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self._running = False
        self._checked: set[object] = set()

    @property
    def due(self) -> bool:
        """Whether a call that comes at this moment is to be cut."""
        return self.count > 1 and torch.is_grad_enabled() and not self._running and not taking_turns()

    def run(self, name: str, stack: nn.Module, forward: Callable[..., Any], arguments: Any, sums: Sums) -> Any:
        """Return the output of a stack for its positional and keyword arguments. Collective.

        Raises:
            ValueError: chunks would change it. The first call with each kind of arguments is compared with a whole one.
        """
        values, rebuild = _private.flatten(arguments)
        first = next((value for value in values if isinstance(value, Tensor) and value.dim()), None)
        if first is None or any(map(_private.is_cache, values)):
            self.refuse(name, "must take tensors with a batch dimension, and no cache")
        if any(isinstance(part, nn.modules.batchnorm._BatchNorm) and part.training for part in stack.modules()):
            self.refuse(name, "has a BatchNorm, which would see one chunk")
        # Positions are not cut, even if there are as many as samples.
        positions = [v for key, v in arguments[1].items() if "position" in key and getattr(v, "ndim", 0) == 1]
        is_cut = tuple(
            isinstance(v, Tensor) and v.shape[:1] == first.shape[:1] and all(v is not p for p in positions)
            for v in values
        )
        count = min(self.count, len(first))

        def chunk(k: int) -> Any:
            args, kwargs = rebuild(
                [v.tensor_split(count)[k] if cut else v for v, cut in zip(values, is_cut, strict=True)]
            )
            return forward(*args, **kwargs)

        calls = [partial(chunk, k) for k in range(count)]
        with patched(self, _running=True):
            if count < 2:
                return forward(*arguments[0], **arguments[1])
            if (name, is_cut) not in self._checked:
                with check.probing(stack, sums, first.device, {}, precise=False):
                    self._compare(name, partial(forward, *arguments[0], **arguments[1]), calls, sums)
                self._checked.add((name, is_cut))
            return self._joined(name, take_turns(calls))

    def refuse(self, name: str, reason: str) -> NoReturn:
        """Raise a ``ValueError`` about a module."""
        raise RefusalError(f"{OWNER}: with chunks={self.count}, {name!r} {reason}; change that, or set chunks=1")

    def _compare(self, name: str, whole: Callable[[], Any], calls: Sequence[Callable[[], Any]], sums: Sums) -> None:
        right = _tensors(whole())
        reason = "must treat the samples along the first dimension of its arguments each on its own"
        try:
            joined = _tensors(self._joined(name, [call() for call in calls]))
        except RuntimeError as error:
            # Subclasses, such as a lack of memory or a lost rank, are not the model's fault.
            if type(error) is not RuntimeError:
                raise
            self.refuse(name, f"{reason} ({str(error).splitlines()[0]})")
        if check.differ(right, joined, sums):
            self.refuse(name, reason)

    def _joined(self, name: str, outputs: Sequence[Any]) -> Any:
        flat = [_private.flatten(output) for output in outputs]
        joined: list[Any] = []
        for values in zip(*(leaves for leaves, _ in flat), strict=True):
            first = values[0]
            if isinstance(first, Tensor) and first.dim():
                joined.append(torch.cat(values))
            elif first is None or _private.is_cache(first):  # transformers fills a cache in training, too
                joined.append(None)
            else:
                self.refuse(name, "returns a value without a batch dimension, such as its loss")
        return flat[0][1](joined)


def _tensors(output: Any) -> list[Tensor]:
    return [value.detach() for value in _private.flatten(output)[0] if isinstance(value, Tensor)]
