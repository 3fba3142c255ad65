"""The stages of a family that was found. Each runs the model's own forward, with all its arguments."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import count, pairwise
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from lightning_dopt._utils.tensors import map_tensors, tensors
from lightning_dopt.errors import RefusalError

from .calls import Call, LastOutputs
from .flow import Source
from .found import GIVE_EXAMPLE, INSTEAD, FoundFamily, entries, main_entry
from .stage import Stage
from .stand_ins import unknown


def found_stages(family: FoundFamily, starts: Sequence[int]) -> list[FoundStage]:
    """Cut a model before the groups with these indices."""
    return [FoundStage(family, first, end) for first, end in pairwise([0, *starts, len(family.groups)])]


class FoundStage(Stage):
    """Some units of a model. The hidden state enters right at the first, and leaves at the first unit of the next stage.

    So each stage computes masks and positions itself, the way the model does, and they cross no link.

    Args:
        family: The family of the model.
        first: The index of its first group of units.
        end: That of the next stage.
    """

    def __init__(self, family: FoundFamily, first: int, end: int) -> None:
        super().__init__(list(family.groups)[first:end])
        groups = list(family.groups.values())
        groups[0] = [*family.unused, *groups[0]]
        self.family = family
        self.earlier = {name for group in groups[:first] for name in group}
        self.later = {name for group in groups[end:] for name in group}
        frame = family.frame
        shared = {id(frame.model.get_parameter(name)) for name in family.shared}
        foreign = {name: _holder(frame.units[name], shared) for name in self.earlier | self.later}
        self.model = frame.hollow((frame.units | foreign).__getitem__)

    def forward(self, x: Tensor, call: Call | None = None) -> Any:
        """Map the hidden state to that of the next stage. The first stage needs only the arguments of the model.

        The last stage returns what :meth:`result` needs. Without ``call``, the model takes only tokens, and it returns logits.
        """
        if call is not None:
            return _Pass(self, x).run(self._completed(call))
        call = self._call_without_arguments(x)
        output = _Pass(self, x).run(self._completed(call))
        if isinstance(output, LastOutputs):
            result = self.result(output, call)
            return entries(result)[main_entry(result)]
        return output

    def result(self, outputs: LastOutputs, call: Call) -> Any:
        """Run the forward once more without any unit, to get the model's own return value, with its loss for given labels."""
        family = self.family
        known = dict(zip(family.last, outputs.tensors, strict=True))
        if family.changes_last:
            known = map_tensors(known, torch.clone)
        repeats: Counter[str] = Counter()

        def answer(name: str, given: Call) -> Any:
            positions = count()

            def value(like: Tensor) -> Tensor:
                source = Source("unit", name, repeats[name], next(positions))
                return known[source] if source in known else unknown(like, outputs.tensors[0].device)

            output = map_tensors(family.frame.shapes(name, given), value)
            repeats[name] += 1
            return output

        return _without(family.frame.run(self._completed(call), answer, self.model), family.lacking)

    @override
    def finish(self, output: Tensor) -> Any:
        return output if self.family.output is None else self.family.output(output)

    def _completed(self, call: Call) -> Call:
        if call.needs_all_blocks:
            raise RefusalError(f"no stage of a pipeline has all blocks; leave {call.needs_all_blocks} out of the call")
        if self.family.changes_input:
            call = map_tensors(call, torch.clone)
        return Call(call.args, {**self.family.arguments, **call.kwargs})

    def _call_without_arguments(self, x: Tensor) -> Call:
        if not self.earlier:
            return Call.of(x)
        if self.family.needs_call:
            raise RefusalError(
                f"each stage of {type(self.model).__name__} needs the model's arguments, so they cannot learn on their own; "
                "use a pipeline with schedule='1f1b'"
            )
        return Call.of(torch.ones(x.shape[:2], dtype=torch.int64, device=x.device))


class _EndOfStage(BaseException):
    """Carries a stage's output out of the model's forward; ``except Exception`` in it does not catch this."""


class _Pass:
    """One forward pass of a stage."""

    def __init__(self, stage: FoundStage, hidden: Tensor) -> None:
        self._stage = stage
        self._family = stage.family
        self._hidden = hidden
        self._entry: str | None = None
        """The unit that has got the hidden state. It is not always the first, since a model may skip blocks at random."""
        self._repeats: Counter[str] = Counter()
        self._outputs: dict[Source, Tensor] = {}
        self._has_ended = False

    def run(self, call: Call) -> Any:
        try:
            self._family.frame.run(call, self._answer, self._stage.model)
        except _EndOfStage as end:
            return end.args[0]
        finally:
            self._has_ended = True
            self._outputs = {}
        raise self._other_path(f"does not reach '{self._family.last[-1].name}'")

    def _answer(self, name: str, call: Call) -> Any:
        stage = self._stage
        if name in stage.earlier:
            return self._skipped(name, call)
        if self._has_ended:
            return self._recomputed(name, call)
        enters = bool(stage.earlier) and self._entry is None
        if (enters or name in stage.later) and name not in self._family.groups:
            raise self._other_path(f"jumps to '{name}'")
        if enters:
            self._entry = name
            call = self._with_hidden(call)
        if name in stage.later:
            raise _EndOfStage(call.first)
        output = call.apply(stage.model.get_submodule(name))
        self._collect(name, output)
        return output

    def _skipped(self, name: str, call: Call) -> Any:
        if self._entry is not None and not self._has_ended:
            raise self._other_path(f"calls '{name}' after '{self._entry}'")
        # Reentrant checkpointing computes gradients only for a block with an input that requires them.
        blank = partial(unknown, device=self._hidden.device, requires_grad=torch.is_grad_enabled())
        return map_tensors(self._family.frame.shapes(name, call), blank)

    def _recomputed(self, name: str, call: Call) -> Any:
        """Answer during the backward pass, for a model that puts ``torch.utils.checkpoint`` around the calls of its blocks."""
        if name in self._stage.later or (name == self._entry and self._repeats[name] > 1):
            raise RefusalError(f"a cut lies within the activation checkpoint of '{name}'; give each block its own")
        if name == self._entry:
            call = self._with_hidden(call)
        return call.apply(self._stage.model.get_submodule(name))

    def _with_hidden(self, call: Call) -> Call:
        first = iter([self._hidden])
        args = map_tensors(call.args[:1], lambda tensor: next(first, tensor))
        # Other containers stay the same objects, since a block may write to them.
        rest = [next(first, value) if isinstance(value, Tensor) else value for value in call.args[1:]]
        kwargs = {key: next(first, value) if isinstance(value, Tensor) else value for key, value in call.kwargs.items()}
        return Call((*args, *rest), kwargs)

    def _collect(self, name: str, output: Any) -> None:
        last = self._family.last
        for position, tensor in enumerate(tensors(output)):
            source = Source("unit", name, self._repeats[name], position)
            if source in last:
                self._outputs[source] = tensor
        self._repeats[name] += 1
        if len(self._outputs) == len(last):
            raise _EndOfStage(LastOutputs(tuple(self._outputs[source] for source in last)))

    def _other_path(self, what: str) -> RefusalError:
        name = type(self._stage.model).__name__
        return RefusalError(f"{name} {what}, unlike when it was cut; {GIVE_EXAMPLE}, or {INSTEAD}")


def _holder(unit: nn.Module, kept: Collection[int]) -> nn.Module:
    """Return a module that only has some parameters of a unit, under their names."""
    made = nn.Module()
    for name, parameter in unit.named_parameters(recurse=False):
        if id(parameter) in kept:
            made.register_parameter(name, parameter)
    for name, child in unit.named_children():
        if any(id(parameter) in kept for parameter in child.parameters()):
            made.add_module(name, _holder(child, kept))
    return made


def _without(output: Any, lacking: Collection[Any]) -> Any:
    """Replace parts of a return value by ``None``."""
    if not lacking:
        return output
    parts = {key: None if key in lacking else part for key, part in entries(output).items()}
    kind: Any = type(output)
    if isinstance(output, Mapping):
        return kind(**parts)
    return kind(*parts.values()) if hasattr(output, "_fields") else kind(parts.values())
