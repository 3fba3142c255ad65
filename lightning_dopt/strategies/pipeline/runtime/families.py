"""Describe models that are a list of blocks with modules before and after it, such as decoders of language models."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from importlib import import_module
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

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


def _with_logits(logits: Tensor) -> Any:
    return import_module("transformers.modeling_outputs").CausalLMOutputWithPast(logits=logits)


def _with_hidden_state(hidden: Tensor) -> Any:
    return import_module("transformers.modeling_outputs").BaseModelOutputWithPast(last_hidden_state=hidden)


LLAMA = Family("model.layers", ("model.embed_tokens",), ("model.norm", "lm_head"), {"use_cache": False}, _with_logits)
_LIKE_LLAMA = ("Llama", "Qwen2", "Qwen3", "Mistral", "Phi3", "Gemma2", "Gemma3")
_BUILT_IN: dict[str, Family] = {
    **{f"transformers.{name}ForCausalLM": LLAMA for name in _LIKE_LLAMA},
    "transformers.Gemma3ForConditionalGeneration": Family(
        "model.language_model.layers",
        ("model.language_model.embed_tokens",),
        ("model.language_model.norm", "lm_head"),
        {"use_cache": False},
        _with_logits,
        added=("model.vision_tower", "model.multi_modal_projector"),
        hidden="inputs_embeds",
    ),
    "transformers.LlamaModel": Family("layers", ("embed_tokens",), ("norm",), {"use_cache": False}, _with_hidden_state),
    "transformers.GPT2LMHeadModel": Family(
        "transformer.h",
        ("transformer.wte", "transformer.drop"),
        ("transformer.ln_f", "lm_head"),
        {"use_cache": False},
        _with_logits,
        added=("transformer.wpe",),
        hidden="inputs_embeds",
    ),
}
_FAMILIES = dict(_BUILT_IN)


def register_family(kind: type[nn.Module], family: Family) -> None:
    """Register where models of this class, and of its subclasses, have their blocks, for :func:`~.cut`.

    Each cut is then compared with the uncut model, and refused if their outputs differ.
    """
    _FAMILIES[_key(kind)] = family


def family_of(model: nn.Module) -> Family | None:
    """The family of a model, or ``None`` if it is not registered."""
    return next((_FAMILIES[_key(kind)] for kind in type(model).__mro__ if _key(kind) in _FAMILIES), None)


def is_custom(model: nn.Module) -> bool:
    """Check for a model with a family that the user has registered."""
    key = next(key for key in map(_key, type(model).__mro__) if key in _FAMILIES)
    return _FAMILIES[key] is not _BUILT_IN.get(key) and not key.startswith("lightning_dopt.")


def is_of_transformers(model: nn.Module) -> bool:
    """Check for a model of ``transformers``, without importing it."""
    return "transformers.PreTrainedModel" in map(_key, type(model).__mro__)


def block_stages(model: nn.Module, family: Family, starts: Sequence[int]) -> list[BlockStage]:
    """Cut a model before the units with these indices."""
    units = family_units(model, family)
    kind = _NumberedStage if is_of_transformers(model) else BlockStage
    bounds = pairwise([0, *starts, len(units)])
    return [kind(model, family, units, [name for name, _ in units[a:b]]) for a, b in bounds]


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
        mode = self.model.get_submodule(self.names[0]).training  # shared with the model, whose mode it follows
        for name in self.shells:
            self.model.get_submodule(name).training = mode
        args, named = ((x,), {}) if self.hidden is None else ((), {self.hidden: x})
        output = self.model(*args, **named, **self.arguments)
        return output if isinstance(output, Tensor) else output[0]

    def finish(self, output: Tensor) -> Any:
        """Convert the output of the last stage to the model's return value."""
        return output if self.output is None else self.output(output)

    def model_name(self, name: str) -> str:
        """Strip ``"model."``, the attribute that holds the model in this stage."""
        return name.partition(".")[2]


class _NumberedStage(BlockStage):
    """A stage of a model of ``transformers``, with stand-ins for the units of other stages.

    These models choose masks by the number of a block, so each block keeps its place. They also scale embeddings and cap logits
    outside of any module. So the hidden state enters right at the first unit, and leaves at the first unit of the next stage.
    """

    def __init__(self, model: nn.Module, family: Family, units: Sequence[Unit], names: Sequence[str]) -> None:
        super().__init__(model, family, units, names)
        _put(self.model, family.blocks, _shallow(model.get_submodule(family.blocks)))
        for name, unit in units:
            if name not in names:
                _put(self.model, name, _StandIn(unit, _leave))
        order = [name for name, _ in units]
        self._earlier = order[: order.index(names[0])]

    @override
    def forward(self, x: Tensor) -> Tensor:
        replaced = {name: self.model.get_submodule(name) for name in (*self._earlier, self.names[0])}
        first = replaced[self.names[0]]
        for name in self._earlier:
            _put(self.model, name, _StandIn(replaced[name], lambda *args, **kwargs: x))
        if self._earlier:
            _put(self.model, self.names[0], _StandIn(first, partial(_enter, first, x)))
        try:
            return super().forward(x)
        except _EndOfStage as end:
            return end.args[0]
        finally:
            for name, module in replaced.items():
                _put(self.model, name, module)


class _EndOfStage(BaseException):
    """Carries the hidden state out of a model's forward; ``except Exception`` in it does not catch this."""


def _enter(unit: nn.Module, hidden: Tensor, /, *args: Any, **kwargs: Any) -> Any:
    kwargs.pop("hidden_states", None)
    return unit(hidden, *args[1:], **kwargs)


def _leave(hidden_states: Tensor, *args: Any, **kwargs: Any) -> None:
    raise _EndOfStage(hidden_states)


class _StandIn(nn.Module):
    """Takes the place of a module, with its plain attributes, such as its mode and its kind of attention."""

    def __init__(self, module: nn.Module, forward: Callable[..., Any]) -> None:
        super().__init__()
        plain = {name: value for name, value in vars(module).items() if isinstance(value, str | int | float)}
        vars(self).update(plain, forward=forward)


class _Zero(nn.Module):
    """Stands for a module with an output that an earlier stage has added."""

    def forward(self, x: Tensor) -> Tensor:
        """Return a zero that changes neither the shape nor the dtype of a sum."""
        return torch.zeros((), device=x.device)


def _with_only(model: nn.Module, family: Family, gone: set[str]) -> nn.Module:
    """Return a shallow copy without some of its units; the other units are shared with the model."""
    hollow = _shallow(model)
    for path in _parents(family):
        _put(hollow, path, _shallow(hollow.get_submodule(path)))
    for name in gone - set(_blocks(model, family)):
        _put(hollow, name, nn.Identity())
    blocks = _shallow(model.get_submodule(family.blocks))
    blocks._modules = {k: block for k, block in blocks._modules.items() if f"{family.blocks}.{k}" not in gone}
    _put(hollow, family.blocks, blocks)
    return hollow


def _parents(family: Family) -> list[str]:
    """The modules that contain those of a family, outer ones first."""
    names = {family.blocks, *family.before, *family.after, *family.added}
    return sorted({".".join(name.split(".")[:k]) for name in names for k in range(1, name.count(".") + 1)})


def _shallow(module: nn.Module) -> nn.Module:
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
