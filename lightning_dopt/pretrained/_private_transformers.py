"""How ``transformers`` 5 renames, joins and splits the tensors of files as it loads them. That is no public interface."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor


@dataclass
class Source:
    """The tensors in the files from which a weight is made."""

    first: str
    """The first of the weights that are made together."""
    converter: Any = None
    keys: dict[str, str] = field(default_factory=dict)
    """The names in the files, each with the converter's pattern that it matches."""

    def read(self, model: Any, name: str, read_key: Callable[[str], Tensor]) -> Tensor:
        """Return the values of a weight."""
        if self.converter is None:
            return read_key(next(iter(self.keys)))
        converter = copy.deepcopy(self.converter)
        for key, pattern in self.keys.items():
            converter.add_tensor(self.first, key, pattern, partial(read_key, key))
        made = converter.convert(self.first, model=model, config=model.config)[name]
        values: Tensor = made[0] if isinstance(made, list) else made
        return values.contiguous()


def sources(model: Any, weights: Mapping[str, Tensor], keys: Iterable[str]) -> dict[str, Source]:
    """Return the source of each of a model's weights that the files have, given their names without adapters."""
    from transformers import conversion_mapping, core_model_loading

    loading: Any = core_model_loading
    transforms = conversion_mapping.get_model_conversion_mapping(model)
    renamings = [each for each in transforms if isinstance(each, loading.WeightRenaming)]
    converters: list[Any] = [each for each in transforms if isinstance(each, loading.WeightConverter)]
    converter_of = {pattern: converter for converter in converters for pattern in converter.source_patterns}
    found: dict[str, Source] = {}
    for key in sorted(keys, key=loading.dot_natural_key):
        name, pattern = loading.rename_source_key(key, renamings, converters, model.base_model_prefix, weights)
        if name not in weights and key in weights:
            name, pattern = key, None
        if name not in weights:
            continue
        source = found.setdefault(name, Source(name, converter_of.get(pattern)))
        source.keys[key] = pattern
        if source.converter is not None:
            first, *others = source.converter.target_patterns
            found |= {name.replace(first, other): source for other in others}
    return found
