"""The log of a run: a few bytes for each step, from which any rank computes the weights again."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints.format import FORMAT, migrated
from lightning_dopt.comm.checksum import digest
from lightning_dopt.compress._wire import as_bytes
from lightning_dopt.errors import RefusalError

from .byte import decode
from .directions import Weights

Rates = tuple[tuple[float, float], ...]
"""Learning rate and weight decay of each group of the optimizer."""


@dataclass(frozen=True)
class Settings:
    """What the meaning of a step's bytes depends on.

    Args:
        names: The trained parameters.
        groups: The group of each in the optimizer.
        ranks: Number of ranks.
        samples: Directions of each rank in a step.
        shared: Whether all ranks have the same directions.
        eps: See :class:`Weights`.
        density: See :class:`Weights`.
        seed: Seed of the directions.
        still_rows: See :class:`Weights`.
    """

    names: tuple[str, ...]
    groups: tuple[int, ...]
    ranks: int
    samples: int
    shared: bool
    eps: float
    density: float
    seed: int
    still_rows: tuple[int | None, ...] = ()

    def direction(self, step: int, rank: int, sample: int) -> int:
        """The seed of a direction."""
        return key(self.seed, step, 0 if self.shared else rank + 1, sample)

    def slopes(self, step: int, codes: Tensor) -> dict[int, float]:
        """The weight of each direction in the gradient, by its seed: the mean over all ``(ranks, samples)`` codes."""
        found: dict[int, float] = {}
        for rank, row in enumerate(codes.tolist()):
            for sample, code in enumerate(row):
                seed = self.direction(step, rank, sample)
                found[seed] = found.get(seed, 0.0) + decode(code) / codes.numel()
        return found


@dataclass
class _Part:
    """Consecutive steps with the same settings."""

    settings: Settings
    codes: bytearray = field(default_factory=bytearray)
    rates: list[tuple[int, Rates]] = field(default_factory=list)
    """The rates from a step on, counted within this part."""

    @property
    def steps(self) -> int:
        return len(self.codes) // (self.settings.ranks * self.settings.samples)


class UpdateLog:
    """All updates since the start of a run. With the weights of the start it is a checkpoint.

    A step takes a byte for each rank and sample, and 16 bytes for each of the optimizer's groups if their rates have changed.

    .. code-block:: python

        torch.save(strategy.updates.state_dict(), "updates.pt")  # 2 ranks, 1000 steps: some 4 kB

        log = UpdateLog.from_state(torch.load("updates.pt"))
        log.replay(module)  # a module with the weights of the start gets those of the end, bit for bit
    """

    def __init__(self) -> None:
        self._parts: list[_Part] = []
        self.start: int | None = None
        """Checksum of the parameters before the first step."""
        self.end: int | None = None
        """The same after the last step, from :meth:`finish`."""

    def __len__(self) -> int:
        """The number of steps."""
        return sum(part.steps for part in self._parts)

    @property
    def nbytes(self) -> int:
        """Bytes of all codes."""
        return sum(len(part.codes) for part in self._parts)

    def append(self, settings: Settings, codes: Tensor, rates: Rates) -> None:
        """Add a step.

        Args:
            settings: Those of this step.
            codes: Encoded slopes, shape (ranks, samples).
            rates: Those of this step.
        """
        if not self._parts or self._parts[-1].settings != settings:
            self._parts.append(_Part(settings))
        part = self._parts[-1]
        if not part.rates or part.rates[-1][1] != rates:
            part.rates.append((part.steps, rates))
        part.codes.extend(codes.reshape(-1).tolist())
        self.end = None

    def begin(self, module: nn.Module) -> None:
        """Begin at the present weights of a module, unless these are the ones that the log ends with."""
        now = checksum(module)
        if now != self.end:
            self._parts, self.start = [], now

    def finish(self, module: nn.Module) -> None:
        """Note the weights that the log ends with, before it is saved."""
        self.end = checksum(module)

    def replay(self, module: nn.Module) -> None:
        """Take all steps again with a module that has the weights of the start.

        Raises:
            ValueError: the module has other weights, or those of the run were also changed by something else.
        """
        if checksum(module) != self.start:
            raise RefusalError(
                "UpdateLog.replay: the module has other weights than the run began with; create it in the same way"
            )
        parameters, done = dict(module.named_parameters()), 0
        for part in self._parts:
            _replay(part, parameters, done)
            done += part.steps
        if self.end is not None and checksum(module) != self.end:
            raise RefusalError(
                "UpdateLog.replay: the run ended with other weights, which something else has changed, too, such as a callback; "
                "use a checkpoint with weights"
            )

    def state_dict(self) -> dict[str, Any]:
        """The log as plain data."""
        parts = [
            {
                "settings": {name: _plain(value) for name, value in vars(part.settings).items()},
                "codes": torch.tensor(list(part.codes), dtype=torch.uint8),
                "since": [step for step, _ in part.rates],
                "rates": torch.tensor([rates for _, rates in part.rates], dtype=torch.float64),
            }
            for part in self._parts
        ]
        return {"format": FORMAT, "parts": parts, "start": self.start, "end": self.end}

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> UpdateLog:
        """The log that :meth:`state_dict` has returned, or that of a checkpoint of the run."""
        state = migrated("zeroth-order", state.get(KEY, {"updates": state})["updates"])
        log = cls()
        log.start, log.end = state["start"], state["end"]
        for saved in state["parts"]:
            options: dict[str, Any] = {k: tuple(v) if isinstance(v, list) else v for k, v in saved["settings"].items()}
            rates = [tuple((lr, decay) for lr, decay in row) for row in saved["rates"].tolist()]
            codes = bytearray(saved["codes"].tolist())
            log._parts.append(_Part(Settings(**options), codes, list(zip(saved["since"], rates, strict=True))))
        return log


KEY = "lightning_dopt.zeroth_order"
"""Entry of a checkpoint that holds the log."""


def checksum(module: nn.Module) -> int:
    """A checksum of all parameters."""
    return key(*(int(digest(as_bytes(parameter.detach()))) for parameter in module.parameters()))


def _replay(part: _Part, parameters: Mapping[str, Tensor], done: int) -> None:
    settings = part.settings
    weights = Weights(
        [parameters[name] for name in settings.names], settings.eps, settings.density, settings.still_rows
    )
    codes = torch.tensor(list(part.codes), dtype=torch.uint8).view(part.steps, settings.ranks, settings.samples)
    since = dict(part.rates)
    rates: Rates = ()
    for step in range(part.steps):
        rates = since.get(step, rates)
        weights.settle()
        weights.descend(settings.slopes(done + step, codes[step]), [rates[group] for group in settings.groups])


def _plain(value: Any) -> Any:
    return list(value) if isinstance(value, tuple) else value
