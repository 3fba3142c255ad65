"""Find the family of a model from a forward pass."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.tensors import tensors
from lightning_dopt.errors import RefusalError
from lightning_dopt.files import first_line

from .calls import OUTPUTS_OF_BLOCKS, Call
from .flow import Flow, Source
from .registered import Family, registered_family
from .stand_ins import Frame, NeedsAllBlocksError, is_stack

TOKENS = 12
INSTEAD = "train it with strategy='sharded'"
GIVE_EXAMPLE = "set the module's example_input_array to the arguments of the network, as a tuple or a dict"


@dataclass(frozen=True, kw_only=True)
class FoundFamily(Family):
    """The family of one model. ``blocks`` is its largest list of blocks, and ``added`` has the units that begin no stage.

    Attributes:
        frame: The model.
        example: The arguments of the forward pass.
        groups: In order, each unit that may begin a stage, with all units up to the next such one.
        unused: The units that were not called, such as a vision tower without images. They go to the first stage.
        shared: The weights that the code between the units reads. All stages hold them.
        last: The outputs of units from which the forward computes what it returns.
        changes_last: Whether it changes one of these in place.
        changes_input: Whether it may change an argument in place.
        lacking: The keys or places in the return value that would need an earlier stage.
        needs_call: Whether later stages need more of the arguments than the number of tokens.
    """

    frame: Frame
    example: Call
    groups: Mapping[str, Sequence[str]]
    unused: Sequence[str]
    shared: frozenset[str]
    last: Sequence[Source]
    changes_last: bool
    changes_input: bool
    lacking: frozenset[Any]
    needs_call: bool

    def sizes(self) -> list[float]:
        """Return the number of weights of each group. A further table, such as that of positions, is hardly any work."""
        units = self.frame.units
        sizes = []
        for first, *others in self.groups.values():
            counted = [first, *(name for name in others if not isinstance(units[name], nn.Embedding))]
            sizes.append(float(sum(_weights(units[name]) for name in counted)))
        return sizes


def takes_tokens(model: Any) -> bool:
    """Check for a model of ``transformers``, or an adapter around one, that runs on tokens alone."""
    return getattr(model, "main_input_name", "") == "input_ids" and not model.config.is_encoder_decoder


def made_up_tokens(model: Any) -> Call:
    """Return arguments for a model that takes tokens."""
    table = model.get_input_embeddings().weight
    tokens = torch.randint(min(len(table), 32), (2, TOKENS), generator=torch.Generator().manual_seed(0), device="cpu")
    return Call.of(tokens if table.is_meta else tokens.to(table.device))


def entries(output: Any) -> dict[Any, Any]:
    """Return the parts of a return value by their keys or places."""
    if isinstance(output, Mapping):
        return dict(output)
    return dict(enumerate(output if isinstance(output, list | tuple) else [output]))


def main_entry(output: Any) -> Any:
    """Return the key of the logits or the hidden state: the first part that is no single number."""
    return next((key for key, part in entries(output).items() if any(t.dim() for t in tensors(part))), None)


def find_family(model: nn.Module, example: Call | None = None) -> FoundFamily:
    """Find where a model can be cut such that only one tensor crosses. This needs none of its weights.

    Args:
        model: A model with a list of blocks.
        example: Its arguments; a model of ``transformers`` that takes tokens needs none.

    Raises:
        ValueError: the model cannot be run in stages.
    """
    owner = f"cut(model={type(model).__name__})"
    if example is None and not takes_tokens(model):
        raise RefusalError(f"{owner}: needs an example; {GIVE_EXAMPLE}")
    registered = registered_family(model) or Family("", (), ())
    example = example or made_up_tokens(model)
    example = Call(example.args, {**registered.arguments, **example.kwargs})
    _refuse_outputs_of_blocks(owner, model, example)
    try:
        frame = _frame(model, example)
        flow = Flow(frame, example, training=False)
    except Exception as error:  # of the model's own forward
        raise RefusalError(
            f"{owner}: its forward fails without the values of its blocks ({type(error).__name__}: {first_line(error)}); {INSTEAD}"
        ) from error
    flows = [flow]
    # Training may draw random numbers, but it may also skip blocks, or need labels that the example lacks.
    with suppress(Exception):
        flows.append(Flow(frame, example, training=True))

    order = list(dict.fromkeys(visit.name for visit in flow.visits))
    blocks = [name for name in order if is_stack(frame.containers[_parent(name)])]
    if not blocks:
        raise RefusalError(f"{owner}: calls no list of blocks; keep its blocks in an nn.ModuleList, or {INSTEAD}")
    lacking = _lacking(flow, set(order[: order.index(blocks[-1])]))
    last = sorted(source for source in _returned(flow, lacking) if source.kind == "unit")
    if fault := _fault(flows, example, lacking, last):
        raise RefusalError(f"{owner}: {fault}; {INSTEAD}")

    first_of_last = min(order.index(source.name) for source in last)
    crossed = set().union(*(_crossed(each, order) for each in flows))
    starts = [0, *(place for place in range(1, first_of_last + 1) if place not in crossed)]
    groups = {order[start]: order[start:end] for start, end in pairwise([*starts, len(order)])}
    largest = max(dict.fromkeys(map(_parent, blocks)), key=lambda name: _weights(frame.containers[name]))
    inside = [place for place, name in enumerate(order) if _parent(name) == largest]
    read = set().union(*(_read(each, order) | _returned(each, lacking) for each in flows))
    read_later = _read(flow, order[inside[0] + 1 :]) | _returned(flow, lacking)
    return FoundFamily(
        blocks=largest,
        before=tuple(order[start] for start in starts if start < inside[0]),
        after=tuple(order[start] for start in starts if start > inside[-1]),
        added=tuple(name for name in frame.units if name not in groups),
        arguments=registered.arguments,
        output=registered.output or _packer(flow.output),
        frame=frame,
        example=example,
        groups=groups,
        unused=[name for name in frame.units if name not in order],
        shared=frozenset(source.name for source in read if source.kind == "weight"),
        last=last,
        changes_last=not flow.written.isdisjoint(last),
        changes_input=Source("input") in flow.written,
        lacking=lacking,
        needs_call=not takes_tokens(model) or Source("input") in read_later,
    )


def _frame(model: nn.Module, example: Call, whole: tuple[str, ...] = ()) -> Frame:
    """Choose the units by a first forward pass."""
    frame = Frame(model, whole)
    try:
        calls = Counter(visit.name for visit in Flow(frame, example, training=False).visits)
    except NeedsAllBlocksError as error:
        return _frame(model, example, (*whole, error.path))
    # No cut lies between two calls of a unit, and one dropout layer often serves before and after the blocks.
    between = [name for name, unit in frame.units.items() if isinstance(unit, nn.Dropout) and calls[name] != 1]
    unused = [path for path in frame.containers if path and not any(name.startswith(f"{path}.") for name in calls)]
    return Frame(model, [*whole, *unused], between) if between or unused else frame


def _refuse_outputs_of_blocks(owner: str, model: nn.Module, example: Call) -> None:
    if example.needs_all_blocks:
        raise RefusalError(f"{owner}: no stage has all blocks; leave {example.needs_all_blocks} out of the call")
    for part in model.modules():
        for option in OUTPUTS_OF_BLOCKS:
            is_configured = getattr(vars(part).get("config"), option, False)
            if is_configured and example.kwargs.get(option) is None:
                raise RefusalError(f"{owner}: no stage has all blocks; set config.{option} to False, or {INSTEAD}")


def _crossed(flow: Flow, order: Sequence[str]) -> set[int]:
    """Return the places of the units before which more than the hidden state is in use."""
    places = {name: place for place, name in enumerate(order)}
    together: dict[Source, list[int]] = defaultdict(list)
    crossed: set[int] = set()
    furthest = -1
    for visit in flow.visits:
        here = places[visit.name]
        is_first_call = here > furthest
        if is_first_call and not any(source.kind == "unit" for source in visit.hidden):
            crossed.add(here)
        crossed.update(range(here + 1, furthest + 1))
        for source in visit.hidden | visit.others:
            # The stage before computes the hidden state up to the call, and this stage computes the other arguments.
            user = furthest if is_first_call and source not in visit.others else here
            if source.kind == "unit":
                together[source] += [places[source.name], user]
            elif source.kind == "random":
                together[source].append(user)
        furthest = max(furthest, here)
    for users in together.values():
        crossed.update(range(min(users) + 1, max(users) + 1))
    return crossed


def _lacking(flow: Flow, earlier: set[str]) -> frozenset[Any]:
    """Return the extras of the return value that come from early units, such as the features of images."""
    lacking = set()
    for key, part in entries(flow.output).items():
        is_extra = key != main_entry(flow.output) and all(tensor.dim() for tensor in tensors(part))
        if is_extra and any(source.name in earlier for source in flow.sources_of(part)):
            lacking.add(key)
    return frozenset(lacking)


def _returned(flow: Flow, lacking: frozenset[Any]) -> frozenset[Source]:
    return flow.sources_of([part for key, part in entries(flow.output).items() if key not in lacking])


def _read(flow: Flow, units: Iterable[str]) -> set[Source]:
    names = set(units)
    return set().union(*(visit.hidden | visit.others for visit in flow.visits if visit.name in names))


def _fault(flows: Sequence[Flow], example: Call, lacking: frozenset[Any], last: Sequence[Source]) -> str:
    """Say why no cut would work; nothing if some may."""
    if not last:
        return "returns no tensor of its blocks"
    for source in last:
        if flows[0].rows[source] not in {tuple(tensor.shape[:1]) for tensor in tensors(example)}:
            return f"the output of '{source.name}' does not have a row for each sample"
    usual = {visit.name for visit in flows[0].visits}
    for flow in flows:
        for visit in flow.visits:
            if visit.name not in usual:
                return f"calls '{visit.name}' only in training"
        if any(source.kind == "random" for source in _returned(flow, lacking) & _read(flow, usual)):
            return "uses the same random numbers before and after its blocks"
        for name, sources in flow.buffers.items():
            if any(source.kind == "unit" for source in sources):
                return f"writes '{name}' between its blocks"
    return ""


def _packer(output: Any) -> Callable[[Tensor], Any] | None:
    return partial(_packed, type(output), main_entry(output)) if isinstance(output, Mapping) else None


def _packed(kind: type, key: str, tensor: Tensor) -> Any:
    return kind(**{key: tensor})


def _parent(name: str) -> str:
    return name.rpartition(".")[0]


def _weights(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())
