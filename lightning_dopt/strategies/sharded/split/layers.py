"""Find the layers of a model that can be split by tensor, and how each of their parameters is cut."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import Any, NoReturn

from torch import nn

from lightning_dopt.errors import RefusalError

from .parameters import Cut

OWNER = "ShardedStrategy(split='tensor')"
Layers = Mapping[str, str] | Sequence[str] | None
ROW, SHARED = "rowwise", "replicated_with_grad_allreduce"
COLUMNS = {"colwise": 1, "packed_colwise": 2, "qkv_colwise": 3}
"""The styles of layers with split outputs, and the number of matrices that are fused in one."""
STYLES = (*COLUMNS, ROW, SHARED)

_KNOWN = {
    "transformers.GPT2Attention": {"c_attn": "qkv_colwise", "c_proj": ROW},
    "transformers.GPT2MLP": {"c_fc": "colwise", "c_proj": ROW},
    "timm.Attention": {"qkv": "qkv_colwise", "gate": "colwise", "q_norm": SHARED, "k_norm": SHARED, "proj": ROW},
    "timm.Mlp": {"fc1": "colwise", "fc2": ROW},
}
"""The layers of classes that have no plan of their own."""
_HEADS = "num_heads n_heads n_head nhead heads num_attention_heads num_key_value_heads num_kv_heads n_kv_heads"
_WIDTHS = "split_size attn_dim all_head_size inner_dim"


@dataclass(eq=False)
class Unit:
    """The smallest module that calls some column layers and the row layer that sums their results, such as attention or an MLP.

    Attributes:
        name: Its name in the model.
        module: The module.
        columns: The layers with split outputs.
        rows: The layers with split inputs.
        cuts: For the parameters of these layers, and those used between them: the cuts by module and name.
        sizes: Attributes that count heads or features, with the values that they have on one rank.
        running: The number of its calls that are running.
    """

    name: str
    module: nn.Module
    columns: list[nn.Module] = field(default_factory=list)
    rows: list[nn.Module] = field(default_factory=list)
    cuts: dict[nn.Module, dict[str, Cut]] = field(default_factory=dict)
    sizes: dict[nn.Module, dict[str, int]] = field(default_factory=dict)
    running: int = 0


def check_layers(layers: Layers) -> Layers:
    """Return a copy of the option ``layers``.

    Raises:
        ValueError: it has another form.
    """
    if layers is None:
        return None
    if isinstance(layers, Mapping) and layers and all(style in STYLES for style in layers.values()):
        return dict(layers)
    if isinstance(layers, list | tuple) and layers and all(isinstance(entry, str) for entry in layers):
        return list(layers)
    raise RefusalError(
        f"{OWNER}: layers={layers!r} must list names, or give each one of the styles {', '.join(STYLES)}"
    )


def find_units(model: nn.Module, layers: Layers, size: int) -> list[Unit]:
    """Return the units of a model for ``size`` ranks. The model is not changed.

    Raises:
        ValueError: it has none; a layer that cannot be cut into equal shards, or that has no counterpart.
    """
    styles = _styles(model, layers)
    rows = [name for name, style in styles.items() if style == ROW]
    if not rows:
        _refuse(
            f"knows no layers to split in {type(model).__name__}; name them, as in "
            "layers={'*.up': 'colwise', '*.down': 'rowwise'}"
        )
    members: dict[str, list[str]] = {row: [] for row in rows}
    order = {name: k for k, name in enumerate(styles)}
    for name in (name for name in styles if name not in members):
        row = min(rows, key=lambda row: (-len(_common(name, row)), (order[row] - order[name]) % len(order)))
        members[row].append(name)
    units: dict[str, Unit] = {}
    for row, names in members.items():
        if not any(styles[name] in COLUMNS for name in names):
            _refuse(f"{row!r} is rowwise, but no colwise layer computes its input; add one to layers")
        path = caller(model, ".".join(_common(row, *names)))
        unit = units.setdefault(path, Unit(path or type(model).__name__, model.get_submodule(path)))
        for name in (*names, row):
            _add(unit, model, name, styles[name], size)
    return list(units.values())


def caller(model: nn.Module, path: str) -> str:
    """Return the name of a submodule if it has a forward, otherwise that of the nearest one around it."""
    while path and type(model.get_submodule(path)).forward is nn.Module.forward:
        path = path.rpartition(".")[0]
    return path


def is_transposed(layer: nn.Module) -> bool:
    """Return whether a layer is GPT-2's ``Conv1D``, which has a row of its matrix for each input."""
    return type(layer).__name__ == "Conv1D"


def _refuse(reason: str) -> NoReturn:
    raise RefusalError(f"{OWNER}: {reason}")


def _common(*names: str) -> list[str]:
    """The path of the smallest module around some others."""
    levels = zip(*(name.split(".")[:-1] for name in names), strict=False)
    return [steps[0] for steps in takewhile(lambda steps: len(set(steps)) == 1, levels)]


# ---------------------------------------------------------------------- styles


def _styles(model: nn.Module, layers: Layers) -> dict[str, str]:
    """The styles of layers by name, in the model's order."""
    names = [name for name, _ in model.named_modules()]
    if isinstance(layers, Mapping):
        styles = {name: style for pattern, style in layers.items() for name in names if fnmatchcase(name, pattern)}
    else:
        styles = dict(_known_styles(model))
    for pattern in layers or ():
        if not any(fnmatchcase(name, pattern) for name in styles):
            _refuse(f"layers has {pattern!r}, but {type(model).__name__} has no such layer that can be split")
    chosen = [name for name in names if name in styles and any(fnmatchcase(name, p) for p in layers or "*")]
    return {name: styles[name] for name in chosen}


def _known_styles(model: nn.Module) -> Iterator[tuple[str, str]]:
    for path, part in model.named_modules(prefix=""):
        plan = _plan_of(part)
        names = [name for name, _ in part.named_modules()] if plan else []
        styles = {name: style for pattern, style in plan.items() for name in names if fnmatchcase(name, pattern)}
        # Other styles gather the activations between two layers, or belong to experts: such units stay whole.
        whole = {name.rpartition(".")[0] for name, style in styles.items() if style not in STYLES}
        for name, style in styles.items():
            if name.rpartition(".")[0] not in whole:
                yield f"{path}.{name}".lstrip("."), style


def _plan_of(part: Any) -> Mapping[str, str]:
    # Not by getattr of the module: wrappers such as peft's forward it to the model within.
    own = vars(part).get("tensor_parallel_layers", getattr(type(part), "tensor_parallel_layers", None))
    if own is not None:
        check_layers(own)
        return dict(own)
    known = _KNOWN.get(f"{type(part).__module__.partition('.')[0]}.{type(part).__name__}")
    if known is not None:
        return known | {"c_attn": "packed_colwise", "q_attn": "colwise"} if hasattr(part, "q_attn") else known
    is_base_model = hasattr(type(part), "base_model_prefix") and part.base_model is part
    return (getattr(part.config, "base_model_tp_plan", None) or {}) if is_base_model else {}


# ---------------------------------------------------------------------- cuts


def _add(unit: Unit, model: nn.Module, name: str, style: str, size: int) -> None:
    """Add a layer to its unit."""
    layer = model.get_submodule(name)
    if style == SHARED:
        unit.cuts |= {part: dict.fromkeys(part._parameters, Cut(partial=True)) for part in layer.modules()}
        return
    matrices = _matrices(layer, name, style == ROW)
    for part, is_cut in matrices.items():
        outputs = int(is_transposed(part))
        if not is_cut:
            unit.cuts[part] = {"weight": Cut(partial=True), "bias": Cut(summed=True)}
        elif style == ROW:
            unit.cuts[part] = {"weight": Cut(1 - outputs), "bias": Cut(summed=True)}
        else:
            unit.cuts[part] = {"weight": Cut(outputs, COLUMNS[style]), "bias": Cut(0, COLUMNS[style])}
    (unit.rows if style == ROW else unit.columns).append(layer)
    base = next(iter(matrices))
    cut = unit.cuts[base]["weight"]
    width = base.get_parameter("weight").shape[cut.dim or 0]
    if style != ROW:
        _divide_heads(unit, model.get_submodule(caller(model, name.rpartition(".")[0])), name, width // cut.parts, size)
        if is_transposed(base):
            unit.sizes[base] = {"nf": width // size}
    if width % (cut.parts * size):
        _refuse(f"{name!r} has {width / cut.parts:g} features, which {size} ranks cannot share; {_ADVICE}")


_ADVICE = "take another number of ranks, or choose other layers, as with layers=['*.mlp.*']"


def _matrices(layer: Any, name: str, is_row: bool) -> dict[nn.Module, bool]:
    """The linear modules in a layer, and whether each is cut. Of a LoRA adapter, that is the matrix next to the split features."""
    found = {getattr(layer, "base_layer", layer): True}
    if hasattr(layer, "lora_A") and hasattr(layer, "base_layer") and not getattr(layer, "lora_variant", None):
        found |= dict.fromkeys(layer.lora_A.values(), is_row) | dict.fromkeys(layer.lora_B.values(), not is_row)
    known = all((isinstance(part, nn.Linear) or is_transposed(part)) and "weight" in part._parameters for part in found)
    covered = {id(part._parameters.get(key)) for part in found for key in ("weight", "bias")}
    if not known or any(id(p) not in covered or not p.is_floating_point() for p in layer.parameters()):
        _refuse(f"{name!r} is no linear layer with at most plain LoRA adapters; leave it out of layers")
    return found


def _divide_heads(unit: Unit, parent: nn.Module, name: str, width: int, size: int) -> None:
    """Note the attributes by which the module around a column layer reshapes its output."""
    values = {key: value for key, value in vars(parent).items() if type(value) is int}
    counts = [values[key] for key in _HEADS.split() if key in values]
    counts += [width // values[key] for key in ("head_dim", "head_size") if key in values and not width % values[key]]
    for count in counts:
        if count % size:
            _refuse(f"{name!r} has {count} heads, which {size} ranks cannot share; {_ADVICE}")
    unit.sizes[parent] = {key: values[key] // size for key in f"{_HEADS} {_WIDTHS}".split() if key in values}
