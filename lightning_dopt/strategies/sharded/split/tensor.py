"""TensorSplit: each rank computes some heads of attention and some features of the MLPs of an unchanged model."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, update_wrapper
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt._utils.random import forked_random, key
from lightning_dopt.errors import RefusalError

from . import _private, check
from .chunks import Chunks, stacks_of
from .layers import OWNER, Layers, Unit, find_units, is_transposed
from .parameters import WHOLE, Cut, Views
from .sums import FORWARD, Sums, Total
from .turns import switch

_ATTRIBUTE = "_lightning_dopt_split"


class TensorSplit:
    """Cuts the matrices of a model over a group of ranks that compute on the same batch.

    Column layers compute this rank's features from the whole input. The row layer after them computes a term of its output from
    these features, and the ranks sum the terms. The backward pass sums the gradient of the input, once for all column layers that
    share it. So a transformer block takes four sums. All parameters become DTensors with their ordinary shapes and values.

    Set :attr:`sums` before the model is called. At its first call each kind of unit is compared with its whole form.

    Args:
        model: With equal weights on all ranks.
        mesh: The group, as a ``DeviceMesh`` of one dimension.
        device: This rank's.
        layers: See :class:`~lightning_dopt.ShardedStrategy`.

    Raises:
        ValueError: the model cannot be split; it is unchanged then.

    Source: Shoeybi et al., "Megatron-LM: Training Multi-Billion Parameter Language Models Using Model Parallelism", arXiv
    1909.08053, section 3.
    """

    sums: Sums

    def __init__(self, model: nn.Module, mesh: Any, device: torch.device, layers: Layers = None) -> None:
        self.model, self.layers, self.size = model, layers, mesh.size()
        self.units = find_units(model, layers, self.size)
        self.chunks = Chunks(1)
        self.tiles = 1
        """Parts of the output of a row layer. The sum of each starts before the next is computed."""
        self.in_step = False
        """Whether a step is running, which all ranks take together. It may use whole parameters outside of any forward."""
        self.before_call: Callable[[], None] = lambda: None
        """Called before split layers are used outside of a step."""
        self._depth = 0  # of calls of submodules
        self._checked: set[object] = set()
        self._entered: list[tuple[Tensor, Tensor]] = []
        self._own_random = ExitStack()
        self._installed = ExitStack()
        self._patches = {unit: ExitStack() for unit in self.units}
        _private.allow_anomaly_detection()
        self._distribute(mesh, device)
        self._install()

    @staticmethod
    def of(model: nn.Module) -> TensorSplit | None:
        """Return the split of a model, which may outlive several Trainers."""
        found: TensorSplit | None = vars(model).get(_ATTRIBUTE)
        return found if found is not None and found.model is model else None

    def __deepcopy__(self, memo: Any) -> TensorSplit:
        return self  # a copy of the model uses the same ranks

    @property
    def partial_parameters(self) -> list[Tensor]:
        """The whole parameters with gradients that must be averaged over the group after the backward pass."""
        cuts = [(part, own) for unit in self.units for part, own in unit.cuts.items()]
        found = [part._parameters.get(name) for part, own in cuts for name, cut in own.items() if cut.partial]
        return [parameter for parameter in dict.fromkeys(found) if parameter is not None]

    @contextmanager
    def ordinary(self) -> Iterator[None]:
        """Within the block, the model runs as it was written. Give it whole parameters."""
        self._installed.close()
        try:
            yield
        finally:
            self._install()

    # ------------------------------------------------------------------ changes of the model

    def _distribute(self, mesh: Any, device: torch.device) -> None:
        cuts = {part: own for unit in self.units for part, own in unit.cuts.items()}
        chosen: dict[int, Cut] = {}
        for path, part in self.model.named_modules():
            for name, parameter in part.named_parameters(recurse=False, remove_duplicate=False):
                cut = cuts.get(part, {}).get(name, WHOLE)
                if hasattr(parameter, "to_local") or nn.parameter.is_lazy(parameter):
                    raise RefusalError(f"{OWNER}: '{path}.{name}' is sharded already, or lazy; pass an ordinary module")
                if chosen.setdefault(id(parameter), cut) != cut:
                    raise RefusalError(
                        f"{OWNER}: '{path}.{name}' is tied to a weight that is cut otherwise; change layers="
                    )
        # Tied weights stay one parameter; nothing has changed until all were checked.
        made: dict[int, nn.Parameter] = {}
        for part in self.model.modules():
            for name, parameter in list(part.named_parameters(recurse=False, remove_duplicate=False)):
                if id(parameter) not in made:
                    made[id(parameter)] = chosen[id(parameter)].distribute(parameter, mesh, device)
                part._parameters[name] = made[id(parameter)]

    def _install(self) -> None:
        stack = self._installed
        stack.callback(patch(self.model, **{_ATTRIBUTE: self}))
        units = {part: unit for unit in self.units for part in unit.cuts}
        for part in self.model.modules():
            if part._parameters:
                unit = units.get(part)
                cuts = {} if unit is None else unit.cuts[part]
                vars(part)["_parameters"] = Views(part._parameters, cuts, self.size, partial(self._computes, unit))
                stack.callback(_plain_table, part)
            if any(True for _ in part.parameters()):
                communicates = any(inner in units for inner in part.modules())
                stack.enter_context(part.register_forward_pre_hook(partial(self._called, communicates), prepend=True))
                stack.enter_context(part.register_forward_hook(self._returned, always_call=True))
        for unit in self.units:
            self._patch_layers(unit)
            stack.callback(self._patches[unit].close)
            stack.callback(_wrap(unit.module, self._unit, unit))
        for name, part in stacks_of(self.model, self.units).items():
            stack.callback(_wrap(part, self._stack, name, part))

    def _patch_layers(self, unit: Unit) -> None:
        stack = self._patches[unit]
        for part, sizes in unit.sizes.items():
            stack.enter_context(patched(part, **sizes))
        for layer in unit.columns:
            stack.callback(_wrap(layer, self._column, unit))
        for layer in unit.rows:
            stack.callback(_wrap(layer, self._row, unit, layer))

    @contextmanager
    def _whole(self, unit: Unit) -> Iterator[None]:
        self._patches[unit].close()
        try:
            yield
        finally:
            self._patch_layers(unit)

    # ------------------------------------------------------------------ calls

    def _computes(self, unit: Unit | None, cut: Cut) -> bool:
        """A shard is a plain tensor only within its unit, so other code cannot take it for the whole matrix."""
        if unit is not None and cut != WHOLE:
            return unit.running > 0
        return self.in_step or self._depth > 0

    def _called(self, communicates: bool, module: nn.Module, args: Any) -> None:
        self._depth += 1
        if communicates and self._depth == 1 and not self.in_step:
            self.before_call()

    def _returned(self, module: nn.Module, args: Any, output: Any) -> None:
        self._depth = max(0, self._depth - 1)

    def _stack(self, name: str, stack: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not (self.in_step and self.chunks.due):
            return forward(*args, **kwargs)
        depth = self._depth
        try:
            return self.chunks.run(name, stack, forward, (args, kwargs), self.sums)
        finally:
            self._depth = depth  # chunks that are unwound call no hooks

    def _unit(self, unit: Unit, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.in_step and self.chunks.due:
            self.chunks.refuse(unit.name, "must be called through the forward of the module with the list of blocks")
        unit.running += 1
        try:
            signature = check.signature(unit, (args, kwargs))
            if signature not in self._checked and unit in self._patches:
                others = {part for other in self.units if other is not unit for part in other.cuts}
                check.compare(unit, forward, (args, kwargs), partial(self._whole, unit), others, self.sums)
                self._checked.add(signature)
            return forward(*args, **kwargs)
        finally:
            unit.running -= 1
            self._leave()

    def _column(self, unit: Unit, forward: Callable[..., Any], x: Tensor, /, *args: Any, **kwargs: Any) -> Any:
        _refuse_outside(unit)
        self._own_random.close()  # dropout on the whole input, as LoRA has it, is equal on all ranks
        # Layers with the same input share one sum of its gradient.
        entered = next((entered for seen, entered in self._entered if seen is x), None)
        if entered is None:
            entered = self.sums.enter(x)
            self._entered.append((x, entered))
        output = forward(entered, *args, **kwargs)
        if any(part.training for part in unit.module.modules()):
            # Each rank drops other elements of its own features, and all draw alike after the row layer.
            seed = key(int(torch.randint(2**62, (), device="cpu")), self.sums.world.rank)
            self._own_random.enter_context(forked_random(x.device, seed))
        return output

    def _row(self, unit: Unit, layer: Any, forward: Callable[..., Any], x: Tensor, /, *args: Any, **kwargs: Any) -> Any:
        _refuse_outside(unit)
        terms = tiles_of(layer, x, self.tiles) if self.tiles > 1 else [forward(x, *args, **kwargs)]
        started = [(term, self.sums.start(term, FORWARD)) for term in terms]
        self._leave()
        if not self.sums.checking:  # another chunk computes while the sums travel
            switch()
        totals = [Total.apply(term, wait) for term, wait in started]
        return totals[0] if len(totals) == 1 else torch.cat(totals, -1)

    def _leave(self) -> None:
        """Leave the tensor-parallel region, and restore the generator that all ranks share."""
        self._own_random.close()
        self._entered.clear()


def tiles_of(layer: Any, x: Tensor, count: int) -> Iterator[Tensor]:
    """Compute the output of a linear layer in tiles of columns, each when it is asked for.

    This is the software form of T3, which overlaps a product with its sum in hardware: Pati et al., "T3: Transparent Tracking &
    Triggering for Fine-grained Overlap of Compute & Collectives", arXiv 2401.16677.
    """
    if hasattr(layer, "base_layer"):
        raise RefusalError(f"{OWNER}: tiles={count} needs rowwise layers without adapters; set tiles=1")
    weights, bias = (layer.weight.T if is_transposed(layer) else layer.weight).chunk(count), layer.bias
    for weight, part in zip(weights, [None] * len(weights) if bias is None else bias.chunk(count), strict=True):
        yield functional.linear(x, weight, part)


def _refuse_outside(unit: Unit) -> None:
    if not unit.running:
        raise RefusalError(
            f"{OWNER}: a split layer of {unit.name!r} is called on its own; call colwise and rowwise layers in the forward of the "
            "module that holds them"
        )


def _wrap(module: nn.Module, method: Callable[..., Any], *args: Any) -> Callable[[], None]:
    """Let ``method(*args, forward, ...)`` stand for a module's forward. Returns a function that undoes this."""
    return patch(module, forward=update_wrapper(partial(method, *args, module.forward), module.forward, updated=()))


def _plain_table(module: nn.Module) -> None:
    vars(module)["_parameters"] = dict(module._parameters.items())
