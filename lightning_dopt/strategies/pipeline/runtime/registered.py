"""Describe models that are a list of blocks with modules before and after it, such as decoders of language models."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from .stage import Stage, Unit


@dataclass(frozen=True)
class Family:
    """Where a class of models has its blocks.

    Every stage runs the *model's own* forward, without the blocks of other stages. Modules before and after the blocks that
    belong to other stages return their input. So each stage computes masks, positions and rotary tables itself, the way the
    model does, and one tensor crosses a cut. The modules ``before`` and ``after`` must therefore take the hidden state, or the
    input that it is computed from, and return one tensor.

    Attributes:
        blocks: Name of the ``nn.ModuleList`` of blocks.
        before: Names of the modules that run before the blocks, in order.
        after: Names of the modules that run after them, in order.
        arguments: Arguments always passed to the forward, such as ``{"use_cache": False}``.
        output: Converts the output of the last module to the model's return value; ``None`` returns it unchanged.
        added: Names of modules with an output that is added to that of the first module, such as position embeddings. They
            belong to the first stage, and return zero in the others.
        hidden: The argument of the forward that takes a hidden state, such as ``"inputs_embeds"``, if the first one cannot.
    """

    blocks: str
    before: tuple[str, ...]
    after: tuple[str, ...]
    arguments: Mapping[str, Any] = field(default_factory=dict)
    output: Callable[[Tensor], Any] | None = None
    _: KW_ONLY
    added: tuple[str, ...] = ()
    hidden: str | None = None


_FAMILIES: dict[str, Family] = {}


def register_family(kind: type[nn.Module], family: Family) -> None:
    """Register where models of this class, and of its subclasses, have their blocks, for :func:`~.cut`.

    Each cut is then compared with the uncut model, and refused if their outputs differ. The blocks of a model of
    ``transformers`` are always found from a forward pass; of its family, only ``arguments`` and ``output`` count.
    """
    _FAMILIES[_key(kind)] = family


def registered_family(model: nn.Module) -> Family | None:
    """The family of a model, or ``None`` if it is not registered."""
    return next((_FAMILIES[_key(kind)] for kind in type(model).__mro__ if _key(kind) in _FAMILIES), None)


def is_custom(model: nn.Module) -> bool:
    """Check for a model with a family that the user has registered."""
    key = next(key for key in map(_key, type(model).__mro__) if key in _FAMILIES)
    return not key.startswith("lightning_dopt.")


def is_of_transformers(model: nn.Module) -> bool:
    """Check for a model of ``transformers`` or ``peft``, without importing them."""
    return not {"transformers.PreTrainedModel", "peft.PeftModel"}.isdisjoint(map(_key, type(model).__mro__))


def registered_stages(model: nn.Module, family: Family, starts: Sequence[int]) -> list[BlockStage]:
    """Cut a model before the units with these indices."""
    units = family_units(model, family)
    bounds = pairwise([0, *starts, len(units)])
    return [BlockStage(model, family, units, [name for name, _ in units[a:b]]) for a, b in bounds]


def family_units(model: nn.Module, family: Family) -> list[Unit]:
    """The modules that may begin a stage, in order."""
    return [(name, model.get_submodule(name)) for name in (*family.before, *_blocks(model, family), *family.after)]


def _blocks(model: nn.Module, family: Family) -> list[str]:
    """The names of the blocks; ``named_children()`` would leave out the repeats of a block."""
    return [f"{family.blocks}.{name}" for name in model.get_submodule(family.blocks)._modules]


class BlockStage(Stage):
    """Some of the blocks of a model, run by the model's own forward."""

    def __init__(self, model: nn.Module, family: Family, units: Sequence[Unit], names: Sequence[str]) -> None:
        super().__init__(names)
        first = units[0][0] in names
        self.model = _with_only(model, family, {name for name, _ in units} - set(names))
        for name in () if first else family.added:
            _put(self.model, name, _Zero())
        self.hidden = None if first else family.hidden
        self.arguments, self.output = dict(family.arguments), family.output
        self.shells = ["", family.blocks, *_parents(family)]
        """Containers of the model that are copied here with only a part of their modules."""

    def forward(self, x: Tensor) -> Tensor:
        """Map tokens or the hidden state to the hidden state, or to the output of the model's last module."""
        mode = self.model.get_submodule(self.names[0]).training  # this layer is the model's, and follows its mode
        for name in self.shells:
            self.model.get_submodule(name).training = mode
        args, named = ((x,), {}) if self.hidden is None else ((), {self.hidden: x})
        output = self.model(*args, **named, **self.arguments)
        return output if isinstance(output, Tensor) else output[0]

    def finish(self, output: Tensor) -> Any:
        """Convert the output of the last stage to the model's return value."""
        return output if self.output is None else self.output(output)


class _Zero(nn.Module):
    """Stands for a module with an output that an earlier stage has added."""

    def forward(self, x: Tensor) -> Tensor:
        """Return a zero that changes neither the shape nor the dtype of a sum."""
        return torch.zeros((), device=x.device)


def _with_only(model: nn.Module, family: Family, gone: set[str]) -> nn.Module:
    """Return a shallow copy without some of its units; the other units are shared with the model."""
    hollow = shallow(model)
    for path in _parents(family):
        _put(hollow, path, shallow(hollow.get_submodule(path)))
    for name in gone - set(_blocks(model, family)):
        _put(hollow, name, nn.Identity())
    blocks = shallow(model.get_submodule(family.blocks))
    blocks._modules = {k: block for k, block in blocks._modules.items() if f"{family.blocks}.{k}" not in gone}
    _put(hollow, family.blocks, blocks)
    return hollow


def _parents(family: Family) -> list[str]:
    """The modules that contain those of a family, outer ones first."""
    names = {family.blocks, *family.before, *family.after, *family.added}
    return sorted({".".join(name.split(".")[:k]) for name in names for k in range(1, name.count(".") + 1)})


def shallow(module: nn.Module) -> nn.Module:
    """Copy a module such that its children can be replaced; it shares all else."""
    made = object.__new__(type(module))
    made.__dict__.update(module.__dict__)
    made._modules = dict(module._modules)
    return made


def _put(model: nn.Module, name: str, module: nn.Module) -> None:
    where, _, leaf = name.rpartition(".")
    model.get_submodule(where)._modules[leaf] = module


def _key(kind: type) -> str:
    """Identify a class by package and name, so that the package needs not be imported."""
    return f"{kind.__module__.partition('.')[0]}.{kind.__qualname__}"
