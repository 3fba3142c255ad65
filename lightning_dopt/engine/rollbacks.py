"""Finds overwritten weights for the state that a replica can forget by itself, such as residuals and its own outer momentum."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.findings import Findings
from lightning_dopt.engine.weight_sampler import WeightSample, values
from lightning_dopt.engine.writes import ROUTINE, Writes

_FIRST = 0.5
"""The size of a write, in optimizer steps, if no earlier change suggests a constraint. So undoing one step counts."""


class Rollbacks(Writes, Carried):
    """Looks at the weights only within steps, so it does not see those that are swapped in and out for a validation.

    It begins with the first call of :meth:`look`, which a driver makes. A loop on the bare engine calls ``Engine.restart``.

    Args:
        parameters: The weights that the optimizers hold, by name.
        optimizers: Their number.
        findings: Reads what an accelerator has found.
        forget: Is called with the names of written weights.
        by_values: Whether all ranks must decide alike. Version counters may differ, as when one rank loads and broadcasts.
    """

    key = "written"

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        optimizers: int,
        findings: Findings,
        forget: Callable[[Collection[str]], None],
        by_values: bool,
    ) -> None:
        super().__init__(parameters.values(), optimizers)
        self._names = list(parameters)
        self._findings = findings
        self._forget = forget
        self._by_values = by_values
        self._in_update = False
        self._has_updated = False
        """Whether an optimizer has ever announced its update. Until then, the module may update its weights by hand."""
        self._last_write: tuple[int, set[str]] = (-ROUTINE - 1, set())
        self.is_fresh = False
        """Whether it has looked since the last update."""
        self.looks_early = False
        """Whether the loop lets it look before the forward pass."""

    def look(self, step: int, is_before_forward: bool = False) -> None:
        """Look for a write since the last update. The result is due in this step only if a forward pass can hide the wait."""
        if self._in_update:
            return
        self.is_fresh = True
        self.looks_early |= is_before_forward
        before = self._last
        written = self._take_finding()
        if written is not False:
            assert before is not None
            assert self._last is not None
            act = partial(self._act, step, before, self._last)
            self._findings.note(torch.as_tensor(written), act, step if is_before_forward else step + 1)

    def _take_finding(self) -> Tensor | bool:
        if self._by_values:
            self._quiet_steps = 0
        self.compare()
        written, self.written = self.written, False
        # Without the size of a step, a clamp would count as a write.
        return written if self._steps else False

    @override
    def _limit(self, step: Tensor, sudden: bool) -> Tensor:
        if sudden:
            return super()._limit(step, sudden)
        if self._last_change is None:
            return _FIRST * step
        return torch.where(self._last_change > 0, super()._limit(step, sudden), _FIRST * step)

    def _act(self, step: int, before: WeightSample, now: WeightSample, written: list[float]) -> None:
        if not written[0]:
            return
        names = self._changed(before, now)
        last_step, last_names = self._last_write
        self._last_write = (step, names)
        if step - last_step > ROUTINE:
            # A single write suggests no constraint.
            self._last_change = None
        elif step - last_step <= 1:
            # Weights that are written in each step are trained in this way.
            names = names - last_names
        self._forget(names)

    def _changed(self, before: Any, now: Any) -> set[str]:
        assert self._sampler is not None
        differs = (values(before) != values(now)).cpu()[: sum(self._sampler.lengths)]
        parts = torch.split(differs, self._sampler.lengths)
        return {name for name, part in zip(self._names, parts, strict=True) if part.any()}

    def hold(self) -> None:
        """Take all changes until :meth:`stepped` for training."""
        self._in_update = self._has_updated = self.has_begun

    def end_step(self, step: int) -> None:
        """Accept the update of a step. If the user's code has left it out, any change is a write."""
        if self._has_updated and not self._in_update:
            self.look(step)
        else:
            self.stepped()
        self._in_update = False
        self.is_fresh = False

    @override
    def state_dict(self) -> dict[str, Any] | None:
        """Return the weights that were written since the last look. The run that continues may yet put them back."""
        if not self.has_begun:
            return None
        trial = copy.copy(self)
        is_written = not self._in_update and trial._take_finding()
        names = trial._changed(self._last, trial._last) if is_written else set()
        last_change = None if self._last_change is None else float(self._last_change)
        return {
            "positions": [position for position, name in enumerate(self._names) if name in names],
            "quiet_steps": self._quiet_steps,
            "last_change": last_change,
            "last_write": self._last_write[0],
        }

    @override
    def load(self, engine_state: dict[str, Any]) -> None:
        # The checkpoint has replaced the weights, too.
        self._last = None
        state = engine_state.get(self.key)
        if state is None:
            return
        self._quiet_steps = state["quiet_steps"]
        self._last_write = (state["last_write"], set())
        if state["last_change"] is not None:
            self._last_change = torch.full((), state["last_change"], device=self._parameters[0].device)
        self._forget({self._names[position] for position in state["positions"]})
