"""The facts about a training run that the choice of a method depends on."""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import KW_ONLY, dataclass
from functools import cached_property

import torch

from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt.comm.link import Link
from lightning_dopt.engine.forecast import Shapes
from lightning_dopt.errors import RefusalError

COPY_SPEEDS = {"gpu": 5e11, "cpu": 7e9}
"""Bytes that a device is assumed to copy per second, if that was not measured."""
_MANY = 256


@dataclass(frozen=True)
class Workload:
    """A model, its ranks and their links; :func:`choose` describes the fields."""

    n: int
    parameters: Shapes
    steps: int
    link: Link
    step_seconds: float
    jitter_seconds: float = 0.0
    _: KW_ONLY
    within: int = 1
    pretrained: bool = False
    validate_every: int = 0
    save_every: int = 0
    backward_seconds: float | None = None
    copy_speed: float = COPY_SPEEDS["gpu"]
    memory: float | None = None
    other_memory: float = 0.0
    dtype: torch.dtype = torch.float32
    offloads: bool = False

    def check(self, owner: str) -> None:
        """Check the ranges of all fields.

        Raises:
            ValueError: one is out of range.
        """
        check_int(owner, "n", self.n, 2)
        check_int(owner, "steps", self.steps, 1)
        check_int(owner, "within", self.within, 1)
        check_int(owner, "validate_every", self.validate_every, 0)
        check_int(owner, "save_every", self.save_every, 0)
        check_flag(owner, "pretrained", self.pretrained)
        check_float(owner, "step_seconds", self.step_seconds, 0.0, open_low=True)
        check_float(owner, "jitter_seconds", self.jitter_seconds, 0.0)
        check_float(owner, "copy_speed", self.copy_speed, 0.0, open_low=True)
        check_float(owner, "other_memory", self.other_memory, 0.0)
        if self.backward_seconds is not None:
            check_float(owner, "backward_seconds", self.backward_seconds, 0.0, self.step_seconds)
        if self.memory is not None:
            check_float(owner, "memory", self.memory, 0.0, open_low=True)
        if self.n % self.within:
            raise RefusalError(f"{owner}(within={self.within}): must divide the {self.n} ranks")
        if not self.count:
            raise RefusalError(
                f"{owner}(parameters={dict(self.parameters)}): must have at least one trainable parameter"
            )

    @cached_property
    def count(self) -> int:
        """Number of trainable elements."""
        return sum(math.prod(shape) for shape in self.parameters.values())

    @property
    def weight_bytes(self) -> int:
        """Bytes of the trainable weights."""
        return self.count * self.dtype.itemsize

    @cached_property
    def coarse(self) -> Shapes:
        """The parameters, with equal shapes stacked if there are very many. A forecast takes time for each tensor.

        No stack has more than a hundredth of the elements, so bytes and memory change by about that much at most.
        """
        if len(self.parameters) <= _MANY:
            return self.parameters
        by_shape: dict[tuple[int, ...], list[str]] = defaultdict(list)
        for name, shape in self.parameters.items():
            by_shape[tuple(shape) or (1,)].append(name)
        stacks = {}
        for shape, names in by_shape.items():
            size = max(1, self.count // (100 * max(1, math.prod(shape))))
            for first in range(0, len(names), size):
                stacks[names[first]] = (shape[0] * len(names[first : first + size]), *shape[1:])
        return stacks

    @property
    def has_sites(self) -> bool:
        """Whether there are several nodes with several ranks each."""
        return 1 < self.within < self.n

    @property
    def alone_seconds(self) -> float:
        """Time of the run on one node, which has DDP's gradients exactly if it accumulates the batches of all nodes."""
        return self.steps * self.step_seconds * (self.n // self.within)

    def evaluations(self, multiple_of: int = 1) -> int:
        """Count the steps with a validation, a checkpoint or the end of the run, among the multiples of a number."""
        periods = [period for period in (self.validate_every, self.save_every) if period]
        before_end = self.steps - 1
        count = sum(before_end // math.lcm(period, multiple_of) for period in periods)
        if len(periods) == 2:
            count -= before_end // math.lcm(*periods, multiple_of)
        return count + (self.steps % multiple_of == 0)
