"""Run a model's own forward, with stand-ins for the modules that have weights."""

from __future__ import annotations

import copy
import inspect
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import forked_random
from lightning_dopt._utils.tensors import leaves, map_tensors
from lightning_dopt.errors import RefusalError

from .calls import Call
from .registered import shallow

Answer = Callable[[str, Call], Any]
"""Gets the name of a unit and its arguments, and returns its output."""
_META = torch.device("meta")
_LISTS = (nn.ModuleList, nn.ModuleDict)
_NO_HOOKS = {name: value for name, value in vars(nn.Module()).items() if "hook" in name} | {"_compiled_call_impl": None}


class NeedsAllBlocksError(RefusalError):
    """The model asks one of its parts for the states of all blocks, as a language model asks its vision tower."""

    path: str


def is_stack(module: nn.Module) -> bool:
    """Check for a list of blocks."""
    if isinstance(module, nn.Sequential):
        return len(module) > 1 and len(set(map(type, module))) == 1
    return isinstance(module, nn.ModuleList) and not isinstance(module, parametrize.ParametrizationList)


class Frame:
    """A model seen as *units*, which are never cut, and the code between them, which every stage runs.

    The units are the blocks of its lists, and the other modules with weights that stand next to such a list.

    Args:
        model: The model. It is never changed.
        whole: The names of modules that are units, although they have blocks.
        between: The names of dropout layers that are no units.
    """

    def __init__(self, model: nn.Module, whole: Collection[str] = (), between: Collection[str] = ()) -> None:
        self.model = model
        self._whole = whole
        self._between = between
        self.containers: dict[str, nn.Module] = {}
        self.units = dict(self._walk(model, ""))
        self._kinds = {name: repr(unit) for name, unit in self.units.items()}
        self._known: dict[Hashable, Any] = {}
        self._like_input: dict[str, Any] = {}
        """By the kind of a unit that keeps the shape of the hidden state, an output that shows how it returns it."""

    def __deepcopy__(self, memo: dict[int, Any]) -> Frame:
        return self  # a copy of one stage must not copy the whole model

    def _walk(self, container: nn.Module, path: str) -> Iterator[tuple[str, nn.Module]]:
        self.containers[path] = container
        for leaf, child in container._modules.items():
            if child is None:
                continue
            name = f"{path}.{leaf}".lstrip(".")
            if name in self._between:
                continue
            has_blocks = name not in self._whole and not is_stack(container) and any(map(is_stack, child.modules()))
            if has_blocks or isinstance(child, _LISTS):
                yield from self._walk(child, name)
            elif _has_state(child) or isinstance(child, nn.Dropout):
                yield name, child

    def hollow(self, unit: Callable[[str], nn.Module], held: nn.Module | None = None) -> nn.Module:
        """Copy the containers, and put other modules in place of the units.

        Args:
            unit: Returns the module for the name of a unit.
            held: An earlier such copy, which may have been moved since. It supplies all that belongs to no unit.
        """
        made: dict[str, nn.Module] = {}
        for path, container in self.containers.items():
            made[path] = shallow(container)
            vars(made[path]).pop("forward", None)  # it would be bound to the original
            if held is not None:
                source = held.get_submodule(path)
                made[path]._modules = dict(source._modules)
                made[path]._parameters = source._parameters
                made[path]._buffers = source._buffers
        made |= {name: unit(name) for name in self.units}
        for path in made.keys() - {""}:
            parent, _, leaf = path.rpartition(".")
            made[parent]._modules[leaf] = made[path]
        return made[""]

    def run(self, call: Call, answer: Answer, held: nn.Module | None = None) -> Any:
        """Run the model's forward. Each call of a unit goes to ``answer``."""
        model = self.hollow(lambda name: _stand_in(self.units[name], partial(answer, name)), held)
        for path in self.containers.keys() - {""}:
            container = model.get_submodule(path)
            vars(container)["forward"] = partial(_guarded, path, shallow(container).forward)
        with self.without_cache():
            return call.apply(model.forward)

    def without_cache(self) -> ExitStack:
        """Within the block, a model of ``transformers`` collects no keys and values of its blocks."""
        stack = ExitStack()
        for container in self.containers.values():
            config = vars(container).get("config")
            if getattr(config, "use_cache", None) is True:
                stack.enter_context(patched(config, use_cache=False))
        return stack

    def shapes(self, name: str, call: Call) -> Any:
        """Return what a unit would return, with tensors of which only shape and dtype count. This needs no weights."""
        kind = self._kinds[name]
        hidden = call.first
        if kind in self._like_input and hidden is not None:
            return map_tensors(self._like_input[kind], lambda _: hidden)
        key = (kind, self.units[name].training, *call.kwargs, *map(_signature, leaves(call)))
        if key not in self._known:
            self._known[key] = _tried(self.units[name], call)
            returned = {_signature(value) for value in leaves(self._known[key]) if value is not None}
            if returned == {_signature(hidden)}:
                self._like_input[kind] = self._known[key]
        return self._known[key]


def unknown(like: Tensor, device: torch.device, *, requires_grad: bool = False) -> Tensor:
    """Return NaN in place of a tensor that another stage has, so that a result which depends on it cannot look right."""
    if not like.is_floating_point():
        return torch.zeros(like.shape, dtype=like.dtype, device=device)
    one = torch.full((), math.nan, dtype=like.dtype, device=device, requires_grad=requires_grad)
    return one.expand(like.shape).clone()  # the forward may write to it


def zeros(like: Tensor, device: torch.device) -> Tensor:
    """Return zeros of a shape, without reading the tensor."""
    return torch.zeros(like.shape, dtype=like.dtype, device=device)


def _guarded(path: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    # A forward that names this argument collects the states itself. Others leave it to hooks, which stand-ins lack.
    if kwargs.get("output_hidden_states") and "output_hidden_states" not in inspect.signature(forward).parameters:
        error = NeedsAllBlocksError(f"'{path}' is asked for the states of all its blocks, which no stage has")
        error.path = path
        raise error
    return forward(*args, **kwargs)


def _has_state(module: nn.Module) -> bool:
    has_statistics = any(name.endswith("running_mean") for name, _ in module.named_buffers())
    return has_statistics or next(module.parameters(), None) is not None


def _stand_in(unit: nn.Module, answer: Callable[[Call], Any]) -> nn.Module:
    """Copy a unit with its class and attributes, by which a model may choose its mask."""
    made = shallow(unit)
    vars(made).update({name: copy.copy(value) for name, value in _NO_HOOKS.items()})
    vars(made).update(gradient_checkpointing=False, forward=lambda *args, **kwargs: answer(Call(args, kwargs)))
    return made


def _signature(value: Any) -> object:
    if isinstance(value, Tensor):
        return tuple(value.shape), value.dtype
    return value if isinstance(value, int | str | None) else type(value)


@torch.no_grad()
def _tried(unit: nn.Module, call: Call) -> Any:
    """Run a copy of a unit without values. Units that need some, as for the choice of experts, get zeros."""
    hidden = call.first
    real = torch.device("cpu") if hidden is None or hidden.is_meta else hidden.device
    for device in (_META, real):
        blank = partial(zeros, device=device)
        try:
            with forked_random(real):
                output = map_tensors(call, blank).apply(_blank_copy(unit, blank).forward)
        except Exception:  # of the unit's own forward
            continue
        return map_tensors(output, partial(zeros, device=_META))
    # Its kernels need a GPU, or its weights are quantized. Such units are blocks, which keep the shape.
    return map_tensors(hidden, partial(zeros, device=_META))


def _blank_copy(module: nn.Module, blank: Callable[[Tensor], Tensor]) -> nn.Module:
    """Copy a module with other tensors. Its own caches and the user's hooks must never see these."""
    made = shallow(module)
    own = vars(made)
    own.pop("forward", None)
    own_hooks = own["_forward_hooks"]
    own.update(copy.deepcopy(_NO_HOOKS))
    # With these, a model collects the states of its blocks.
    own["_forward_hooks"] = OrderedDict(
        (key, hook) for key, hook in own_hooks.items() if getattr(hook, "__module__", "").startswith("transformers.")
    )
    for name, value in own.items():
        if isinstance(value, Tensor) or type(value) in (dict, list) or name in ("_parameters", "_buffers"):
            own[name] = map_tensors(value, blank)
    made._modules = {name: _blank_copy(child, blank) for name, child in module._modules.items() if child is not None}
    return made
