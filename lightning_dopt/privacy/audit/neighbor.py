"""What a neighbor knows: the messages of one rank as their receivers decode them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.tensors import copied
from lightning_dopt.compress import DIANA, Compressor, ErrorFeedback
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.corrections.base import BoundCorrection
from lightning_dopt.engine import Engine
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


@dataclass
class View:
    """One message of a rank: what it tells a neighbor, and the secret that it was computed from."""

    update: dict[str, Tensor] = field(default_factory=dict)
    """The gradient of each parameter, or the sum of its changes ``before - after`` since the last message."""
    start: dict[str, Tensor] = field(default_factory=dict)
    """All trained parameters before these changes. A neighbor knows them if it has the same, or mixes the same messages."""
    batches: list[Any] = field(default_factory=list)
    """What the rank has trained on since its last message."""
    local: bool = False
    """Whether the message tells a change of the parameters, not a gradient."""
    sparse: bool = False
    """Whether elements that are zero were not sent."""


class Neighbor:
    """Follows the messages of a rank, as a neighbor does that knows the plan and everything that was sent to this rank.

    These are the gradients if the plan sends some, or else the parameters of its first sync. Messages that are summed on their way
    count as seen: the other ranks together can subtract their own. Following changes neither messages nor results, and sends
    nothing. Each message is copied once more meanwhile. What corrections add, as gradient tracking does, stays in it.

    Args:
        engine: Engine of the rank that sends.

    Raises:
        ValueError: messages hold chosen elements only, or factors without error feedback.
    """

    def __init__(self, engine: Engine) -> None:
        if engine.plan.has_one_sender:
            raise RefusalError("the audit needs the messages of one rank, and a machine sends their mean; use within=1")
        if len(engine.positions):
            raise RefusalError("the audit needs messages with whole parameters, and this plan sends chosen elements")
        self.engine, self.runner = engine, _audited(engine)
        self._lanes = self.runner.lanes if self.runner is not None else []
        self._taps = [_Tap(lane, self._on_sent) for lane in self._lanes]
        self._open = None if self._lanes else View()
        self._sent: list[View | None] = []
        self._attached = False

    def attach(self) -> bool:
        """Begin to follow, between two optimizer steps. Return whether that is possible now: no message may be half way."""
        if not self._attached and all(not lane.flights or lane.sync.apply.at_next_send for lane in self._lanes):
            for lane, tap in zip(self._lanes, self._taps, strict=True):
                lane.corrections = [*lane.corrections, tap]
            self._attached = True
        return self._attached

    def detach(self) -> None:
        """Stop following."""
        for lane, tap in zip(self._lanes, self._taps, strict=True):
            lane.corrections = [correction for correction in lane.corrections if correction is not tap]
        self._attached = False

    def trains_on(self, batch: Any) -> None:
        """Note a batch of the rank, before its backward pass."""
        if self._open is None:
            return
        if not self._open.batches:
            self._open.start = {name: p.detach().clone() for name, p in self.engine.parameters.items()}
        self._open.batches.append(copied(batch))

    def _on_sent(self, tap: _Tap) -> None:
        if tap is self._taps[0]:
            self._sent.append(self._open)
            self._open = View()

    def received(self) -> View | None:
        """The message that neighbors have got since the last call, if it and all batches that belong to it were followed.

        If the plan sends nothing, it is a message of zeros.
        """
        if not all(tap.complete for tap in self._taps):
            return None
        if self.runner is None:
            view = self._open
            assert view is not None
            view.update = {name: torch.zeros_like(p) for name, p in view.start.items()}
            return view if view.batches else None
        overlaps = self.runner.sync.apply.delay > 0
        view = self._sent.pop(0 if overlaps else -1)
        if not overlaps:
            self._sent.clear()  # of steps that were skipped
        update = {name: part for tap in self._taps for name, part in tap.take().items()}
        if view is None or not view.batches or not update:
            return None
        view.update, view.local = update, self.runner.sync.what.slot != "gradients"
        view.sparse = is_sparse(self._taps[0].compressor, list(update.values()))
        return view


def _audited(engine: Engine) -> SyncRunner | None:
    """The sync with the messages to follow; ``None`` if the plan has none before training ends."""
    gradients = [gradient.runner for group in engine.gradients for gradient in group]
    parameters = [r for r in engine.runners if r.sync.what.slot == "parameters" and not r.sync.when.at_end]
    return next((runner for runner in [*gradients, *parameters] if runner.lanes), None)


def is_sparse(compressor: Compressor, update: list[Tensor]) -> bool:
    """Whether zeros are elements that were not sent."""
    if compressor.exact or compressor.every_element:
        return False
    return 2 * sum(int(part.count_nonzero()) for part in update) < sum(part.numel() for part in update)


class _Tap(BoundCorrection):
    """Reads the messages of one lane. It is attached as a correction that corrects nothing."""

    def __init__(self, runner: LaneRunner, on_sent: Callable[[_Tap], None]) -> None:
        self.runner, self._on_sent = runner, on_sent
        self.compressor, self.memory = as_compressor(runner.sync.codec)
        in_factors = self.compressor.layerwise and runner.channel.sums
        if in_factors and not isinstance(self.memory, ErrorFeedback):
            raise RefusalError(f"the audit of {self.compressor!r} needs ErrorFeedback around it")
        self.needs_own = not in_factors
        self.complete = False
        self._own: Tensor | None = None
        self._loaded: Tensor | None = None
        self._expected: Tensor | None = None
        self._update: Tensor | None = None

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        """Note that a message is sent."""
        self._own = None
        if not self.needs_own:
            assert isinstance(self.memory, ErrorFeedback)
            self._loaded = self._scaled(message.clone(), 1).add_(self._state["residual"], alpha=self.memory.decay)
        self._on_sent(self)

    def on_received(self, slot: str, lane: Lane, own: Tensor | None, result: Tensor) -> None:
        """Keep the message as receivers decode it."""
        self._own = own.clone() if own is not None else None

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        """Conclude what the message tells."""
        own = self._decoded()
        if own is None:
            return
        known = self._known(own, sent)
        self._update = known
        if self.runner.sync.signal == "value" and slot != "gradients":
            self._update = self._expected - known if self._expected is not None else None
            self._expected = known + (new - sent)
        self.complete = True

    @property
    def _state(self) -> dict[str, Tensor]:
        return self.runner.channel.state.fetch()

    def _decoded(self) -> Tensor | None:
        if self._loaded is not None:
            return self._scaled(self._loaded - self._state["residual"], -1)
        if self.runner.sync.apply.at_next_send:
            self._own = self.runner.flights[-1].own
        if self._own is None:  # copies for each neighbor: one of those that have just been brought up to date
            ranks = self.runner.channel.transfers.receivers(self.runner.channel.world.step)
            return next((self._state[f"to.{k}"].clone() for k in ranks if f"to.{k}" in self._state), None)
        return self._scaled(self._own, -1)

    def _scaled(self, vector: Tensor, power: int) -> Tensor:
        """Multiply by the learning rates, or divide by them, if messages contain them."""
        if self.runner.lr is not None:
            for tensor, view in zip(self.runner.lane.fields, self.runner.lane.views(vector), strict=True):
                view.mul_(self.runner.lr(tensor.name) ** power)
        return vector

    def _known(self, own: Tensor, sent: Tensor) -> Tensor:
        """The signal, as far as receivers know it from this message and those before."""
        if self.memory is None or self.runner.channel.by_neighbor:
            return own
        if self.memory.relative:
            return self.memory.unwrap(own, sent)
        if isinstance(self.memory, DIANA):
            return self._state["own"] + own * (1.0 - self.memory.share(own.shape))
        return self._state["own"].clone() if "own" in self.memory.keys else own

    def take(self) -> dict[str, Tensor]:
        """The update by parameter, once."""
        update, self._update, self.complete = self._update, None, False
        if update is None:
            return {}
        return {f.name: f.of(update) for f in self.runner.lane.fields}
