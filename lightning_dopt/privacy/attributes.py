"""Attributes in which a module remembers samples: a gradient that reads one depends on more than its own sample."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_dopt._utils.patch import patch
from lightning_dopt.errors import RefusalError
from lightning_dopt.privacy.weights import checksum


class Attributes:
    """Finds the floating point attributes that code with a batch sets, such as a running mean that is no buffer.

    A module may keep them, for example to log them. Its loss must not read them.

    Args:
        module: The module.
        is_public: Tells by its name whether the user vouches for an attribute.
    """

    def __init__(self, module: nn.Module, is_public: Callable[[str], bool]) -> None:
        self.module, self.is_public = module, is_public
        self._before: dict[str, tuple[Any, float]] = {}
        self._remembering: set[str] = set()

    def note(self) -> None:
        """Note the values, before code runs that has samples."""
        self._before = self._values()

    def compare(self, numbers: bool) -> None:
        """Remember what has changed since the last call of this or :meth:`note`.

        Args:
            numbers: Also Python's floats. In hooks they are mostly schedules.
        """
        before = self._before
        self.note()
        for name, (value, summary) in self._before.items():
            old = before.get(name)
            if isinstance(value, Tensor):
                changed = old is None or old[0] is not value or old[1] != summary
            else:
                changed = numbers and (old is None or old[1] != summary)
            if changed:
                self._remembering.add(name)

    def check(self, finite: Callable[[], bool]) -> None:
        """Refuse a loss that reads such an attribute: it is computed with NaN in their place.

        Args:
            finite: Computes the loss of one sample, and returns whether it is finite.

        Raises:
            ValueError: it reads one.
        """
        names = sorted(self._remembering & self._before.keys())
        if not names:
            return
        with self._poisoned(names):
            if finite():
                return
        for name in names if finite() else ():
            with self._poisoned([name]):
                if not finite():
                    raise RefusalError(
                        f"DifferentialPrivacy: the loss reads the attribute {name!r}, which could keep something of other "
                        f"samples; if it depends on no sample, pass public=[{name!r}]"
                    )

    def _values(self) -> dict[str, tuple[Any, float]]:
        values: dict[str, tuple[Any, float]] = {}
        for path, part in self.module.named_modules():
            for key, value in () if isinstance(part, Metric) else vars(part).items():
                if type(value) is float or (isinstance(value, Tensor) and value.is_floating_point()):
                    name = f"{path}.{key}".lstrip(".")
                    if not self.is_public(name):
                        values[name] = value, int(checksum(value)) if isinstance(value, Tensor) else value
        return values

    @contextmanager
    def _poisoned(self, names: list[str]) -> Iterator[None]:
        with ExitStack() as stack:
            for name in names:
                path, _, key = name.rpartition(".")
                value = self._before[name][0]
                poison = torch.full_like(value, math.nan) if isinstance(value, Tensor) else math.nan
                stack.callback(patch(self.module.get_submodule(path), **{key: poison}))
            yield
