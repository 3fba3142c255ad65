"""The blocks of a transformer, and the sequence in the arguments of their calls."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from torch import Tensor, nn

from lightning_dopt._utils.probe import widened
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.crnet import CrossBlock


def find_blocks(owner: str, model: nn.Module, pattern: str | None) -> dict[str, nn.Module]:
    """Return the blocks by name: the elements of the list of equal modules with the most parameters, among those that fit.

    Raises:
        ValueError: there is no such list, or its blocks cannot be tried one by one.
    """
    lists = {
        name: part
        for name, part in model.named_modules()
        if isinstance(part, nn.ModuleList | nn.Sequential)
        and len({type(block) for block in part}) == 1
        and (pattern is None or fnmatchcase(name, pattern))
    }
    if not lists:
        raise RefusalError(
            f"{owner}(blocks={pattern!r}): {type(model).__name__} has no such list of equal transformer "
            "blocks; name it with blocks=, or use another strategy"
        )
    name = max(lists, key=lambda name: sum(p.numel() for p in lists[name].parameters()))
    if any(isinstance(block, CrossBlock) and block.index for block in lists[name]):
        raise RefusalError(f"{owner}: cannot split the chained blocks of a CR-Net; use LowRank(method='factored')")
    return {f"{name}.{k}": block for k, block in enumerate(lists[name])}


class Call:
    """The arguments of a block. The first is the hidden state.

    Args:
        block: The block.
        args: Positional arguments.
        kwargs: Keyword arguments.
    """

    def __init__(self, block: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.block, self.args, self.kwargs = block, tuple(args), dict(kwargs)
        self._names = list(inspect.signature(block.forward).parameters)
        self.axis = 1 if getattr(getattr(block, "self_attn", None), "batch_first", True) else 0
        """Axis of the sequence in the hidden state."""

    @property
    def hidden(self) -> Any:
        """The hidden state."""
        return self.args[0] if self.args else self.kwargs.get(self._names[0])

    def with_hidden(self, hidden: Tensor) -> Call:
        """Return the call with another hidden state."""
        if self.args:
            return Call(self.block, (hidden, *self.args[1:]), self.kwargs)
        return Call(self.block, (), self.kwargs | {self._names[0]: hidden})

    def cut(self, length: int, cut: Callable[[Tensor, int], Tensor], masks: bool = False) -> Call:
        """Return the call with ``cut(tensor, axis)`` for the other arguments that have the whole sequence, such as positions.

        Args:
            length: Length of the whole sequence.
            cut: Takes a part along an axis.
            masks: Cut masks, too. Otherwise they stay whole, and attention takes their rows.
        """
        batch = self.hidden.shape[1 - self.axis]

        def one(name: str, value: Any) -> Any:
            if value is self.hidden:
                return value
            if type(value) in (tuple, list):
                return type(value)(one(name, entry) for entry in value)
            if not isinstance(value, Tensor) or not value.dim():
                return value
            if value.dim() == 4 or "mask" in name:
                for axis in range(max(value.dim() - 2, 0), value.dim()) if masks else ():
                    rows = axis or value.dim() == 1 or "padding" not in name
                    value = cut(value, axis) if rows and value.shape[axis] == length else value
                return value
            if value.dim() > 1 and value.shape[0] in (1, batch) and value.shape[1] == length:
                return cut(value, 1)
            of_samples = value.dim() == 1 and batch == length and "position" not in name
            return cut(value, 0) if value.shape[0] == length and not of_samples else value

        return self._mapped(one)

    def without_caches(self) -> Call:
        """Return the call without the objects in which transformers collects keys and values."""
        return self._mapped(lambda _, value: None if hasattr(value, "get_seq_length") else value)

    def widened(self) -> Call:
        """Return the call with its tensors in at least float32."""

        def one(name: str, value: Any) -> Any:
            return type(value)(one(name, entry) for entry in value) if type(value) in (tuple, list) else widened(value)

        return self._mapped(one)

    def _mapped(self, function: Callable[[str, Any], Any]) -> Call:
        names = [*self._names, *[""] * len(self.args)]
        args = [function(name, value) for name, value in zip(names, self.args, strict=False)]
        return Call(self.block, args, {name: function(name, value) for name, value in self.kwargs.items()})

    def run(self) -> Tensor:
        """Return the block's new hidden state, without calling its hooks."""
        return hidden_of(self.block.forward(*self.args, **self.kwargs))


def hidden_of(output: Any) -> Tensor:
    """Return the hidden state in the output of a block."""
    return output if isinstance(output, Tensor) else output[0]


def with_hidden(output: Any, hidden: Tensor) -> Any:
    """Return the output of a block with another hidden state."""
    return hidden if isinstance(output, Tensor) else type(output)([hidden, *output[1:]])
