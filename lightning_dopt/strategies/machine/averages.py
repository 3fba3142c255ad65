"""The copies of a module that callbacks keep, such as those of ``WeightAveraging`` and ``StochasticWeightAveraging``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from lightning_dopt.strategies.machine.names import TensorNames

_SEPARATOR = "::"


def averages_of(callbacks: Iterable[object], module: nn.Module, named: TensorNames) -> dict[str, Tensor]:
    """Return the tensors of the callbacks' copies of a module, by names that are the same on all machines."""
    found: dict[str, Tensor] = {}
    counts: Counter[str] = Counter()
    for callback in callbacks:
        for value in vars(callback).values():
            tensors = named.of(_tensors_of_copy(value, module).items())
            if tensors:
                kind = type(callback).__name__
                found |= {f"{kind}.{counts[kind]}{_SEPARATOR}{name}": tensor for name, tensor in tensors.items()}
                counts[kind] += 1
    return found


def original_name(name: str) -> str | None:
    """Return the name in the module of the tensor that an average belongs to; ``None`` if this is not an average."""
    _, separator, original = name.partition(_SEPARATOR)
    return original if separator else None


def _tensors_of_copy(value: object, module: nn.Module) -> dict[str, Tensor]:
    if isinstance(value, AveragedModel):
        return {".n_averaged": value.n_averaged, **_tensors_of_copy(value.module, module)}
    if not isinstance(value, nn.Module):
        return {}
    saved = value.state_dict()
    tensors = dict(value.named_parameters()) | {name: b for name, b in value.named_buffers() if name in saved}
    own = set(map(id, [*module.parameters(), *module.buffers()]))
    # A copy of a part of the module has other names, which must not be taken for the module's.
    prefix = "" if type(value) is type(module) else "."
    return {prefix + name: tensor for name, tensor in tensors.items() if id(tensor) not in own}
