"""Follow one forward pass of a model: which units it calls, and which values reach each of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary
from typing_extensions import override

from lightning_dopt._utils.patch import kept_buffers, kept_modes, patched
from lightning_dopt._utils.random import forked_random
from lightning_dopt._utils.tensors import copied, map_tensors, tensors

from .calls import Call
from .stand_ins import Frame, zeros

_RANDOM = ("rand", "bernoulli", "normal_", "uniform_", "multinomial", "gumbel")
_READ_FIRST_ONLY = ("to", "type_as", "expand_as", "view_as", "reshape_as")
_WRITES = ("__setitem__", "__iadd__", "__isub__", "__imul__", "__itruediv__", "__idiv__")


class Source(NamedTuple):
    """The origin of a value."""

    kind: Literal["unit", "weight", "random", "input"]
    name: str = ""
    repeat: int = 0
    """How often the unit was called before, or the number of the random draw."""
    position: int = 0
    """The place among the tensors that the unit returns."""


Sources = frozenset[Source]


class Visit(NamedTuple):
    """One call of a unit, with the sources of its first tensor and of its other arguments."""

    name: str
    hidden: Sources
    others: Sources


class Flow(TorchFunctionMode):
    """Runs a model without its units, and tracks the sources of each tensor through the code between them.

    The result depends on no weight, so it is the same on all ranks, and a gate that starts at zero hides nothing.

    Args:
        frame: The model.
        example: Its arguments.
        training: The mode of the model.
    """

    def __init__(self, frame: Frame, example: Call, *, training: bool) -> None:
        self.visits: list[Visit] = []
        self.written: set[Source] = set()
        """The sources of tensors that the forward changes in place."""
        self.rows: dict[Source, tuple[int, ...]] = {}
        """The first dimension of each output of a unit."""
        self._frame = frame
        self._training = training
        self._in_unit = False
        self._repeats: Counter[str] = Counter()
        self._draws = 0
        self._sources: Any = WeakIdKeyDictionary()
        self._device = next(tensors(example)).device

        model = frame.model
        example = copied(example)
        for name, weight in model.named_parameters():
            self._sources[weight] = frozenset([Source("weight", name)])
        for tensor in tensors(example):
            self._sources[tensor] = frozenset([Source("input")])
        with kept_modes(model), kept_buffers(model), forked_random(self._device, 0), torch.no_grad():
            for part in model.modules():
                part.training = training
            with self:
                self.output = frame.run(example, self._answer)
            self.buffers = {name: self.sources_of(buffer) for name, buffer in model.named_buffers()}

    def sources_of(self, value: Any) -> Sources:
        """Return the sources of all tensors in a value."""
        return frozenset().union(*(self._sources.get(tensor, ()) for tensor in tensors(value)))

    def _answer(self, name: str, call: Call) -> Any:
        given = list(tensors(call))
        sendable = 1 if given and given[0].is_floating_point() else 0
        self.visits.append(Visit(name, self.sources_of(given[:sendable]), self.sources_of(given[sendable:])))
        with patched(self, _in_unit=True):
            output = map_tensors(self._frame.shapes(name, call), lambda like: zeros(like, self._device))
        for position, tensor in enumerate(tensors(output)):
            source = Source("unit", name, self._repeats[name], position)
            self._sources[tensor] = frozenset([source])
            self.rows[source] = tuple(tensor.shape[:1])
        self._repeats[name] += 1
        return output

    @override
    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        call = Call(tuple(args), dict(kwargs or {}))
        if self._in_unit:
            return call.apply(func)
        name = getattr(func, "__name__", "")
        sources = self._read_by(name, call)
        is_random = name.startswith(_RANDOM) or name == "normal" or (self._training and "dropout" in name)
        if is_random:
            self._draws += 1
            sources |= {Source("random", name, self._draws)}
        result = map_tensors(call, self._with_values).apply(func)
        changed = list(tensors(result))
        if name in _WRITES or (name.endswith("_") and not name.endswith("__")):
            self.written |= self.sources_of(args[:1])
            changed += tensors(args[:1])
        for tensor in changed:
            self._sources[tensor] = sources
        return result

    def _read_by(self, name: str, call: Call) -> Sources:
        """Leave out the tensors of which a function takes only the shape or the dtype."""
        if name.endswith("_like") or name.startswith("new_"):
            return self.sources_of(call.args[1:])
        if name in _READ_FIRST_ONLY:
            return self.sources_of(call.args[:1])
        return self.sources_of(call)

    def _with_values(self, tensor: Tensor) -> Tensor:
        if not tensor.is_meta:
            return tensor
        # Never read, the pages of a large weight take no memory.
        is_weight = isinstance(tensor, torch.nn.Parameter)
        make = torch.empty if is_weight else torch.zeros
        return make(tensor.shape, dtype=tensor.dtype, device=self._device)
