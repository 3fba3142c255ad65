"""Keep the weights that the user's code writes during training, whatever a plan remembers of earlier ones.

A rank that finds a write stops merging rounds into its weights, and sends no change. It tells the others in the next agreement
between two steps. Then all drop the messages in flight, and the next round of each sync is a plain average, from which anchors,
outer optimizers and error memories start again.

Corrections begin again on a rank as soon as it has found the write. Their states sum to zero over the ranks, so all ranks do that
once more in the agreement.

State that a replica can forget by itself needs no agreement; :mod:`lightning_dopt.engine.rollbacks` watches for that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils import later as _later
from lightning_dopt.combine import RelaySum
from lightning_dopt.engine import Engine
from lightning_dopt.engine.carried_syncs import restart_each
from lightning_dopt.engine.sync_runner import lanes_of
from lightning_dopt.engine.writes import Writes
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies.base.optimizers import OptimizerIndex

OnWrite = Literal["agree", "refuse", "note"]
"""The reaction to a write.

``"agree"``: ranks restart the plan together, between two steps. ``"refuse"``: they cannot agree, so the run is refused.
``"note"``: the write is only recorded, for a strategy with a protocol of its own.
"""


class WrittenWeights(Writes):
    """Finds and follows writes for one engine. It does nothing under plans that remember no weights.

    Args:
        engine: The engine.
        index: The optimizers of the module and their parameters.
        on_write: The reaction to a write, see :data:`OnWrite`.
        whole_steps: Whether nothing but the user's code changes the weights during the forward and backward pass.
    """

    def __init__(self, engine: Engine, index: OptimizerIndex, on_write: OnWrite, whole_steps: bool) -> None:
        super().__init__([index.trainable[name] for name in engine.parameters], len(index.optimizers))
        self.engine = engine
        self.on_write = on_write
        remembers = any(runner.uses_earlier_weights for runner in engine.runners)
        ranks_synchronize = engine.together or engine.world.leave_out is not None
        self.can_restart = remembers and on_write == "agree" and ranks_synchronize
        """Whether the plan remembers weights, and ranks can agree to forget them."""
        lanes = lanes_of(runner for runner in engine.runners if runner.uses_earlier_weights)
        has_whole_weights = engine.inner.parameters is engine.parameters
        is_own_state = has_whole_weights and all(lane.can_renew_alone for lane in lanes)
        self._renewed_alone = on_write == "agree" and not ranks_synchronize and is_own_state
        """Whether each rank forgets the weights without an agreement, which neighbors would reach too late."""
        has_corrections = not remembers and on_write == "agree" and any(each.restarts for each in engine.corrections)
        self.needs_agreement = self.can_restart or has_corrections
        """Whether ranks must tell each other of a write."""
        relays = (runner for runner in engine.runners if isinstance(runner.sync.combine, RelaySum))
        self._relays = lanes_of(relays) if on_write == "agree" else []
        """The lanes that forward the weights of earlier steps."""
        self._obstacle = next(_keepers_of_weights(engine, self.needs_agreement, bool(self._relays)), None)
        """Names the part of the plan that would mix written weights with earlier ones, if there is one."""
        if self._obstacle is None and remembers and not (self.can_restart or self._renewed_alone):
            self._obstacle = "a plan in which ranks do not wait for each other"
        self.active = on_write == "note" or remembers or has_corrections or bool(self._relays or self._obstacle)
        """Whether the weights are watched."""
        syncs_after_update = all(runner.sync.apply.order == "atc" for runner in engine.runners)
        self.plan_acts_last = syncs_after_update and not engine.corrections
        """Whether the plan changes the weights only after the optimizer's update."""
        self._compares_after_backward = whole_steps and self.plan_acts_last and all(map(updates_last, index.optimizers))
        """Whether only the user's code can change the weights before the optimizer's update."""
        self._in_step = False
        self._told = False
        self._restarts = 0
        self._is_still_written: Callable[[], bool] | None = None

    def begin_again(self) -> None:
        """Forget the weights, because a checkpoint has replaced them together with the engine's state."""
        self._last = self._unjudged = None
        self.written = False

    def watch_restored(self) -> None:
        """Find weights that are loaded between a resume and its first step, in a loop that has no hook there."""
        # Other plans would refuse a write, which may be a harmless one.
        if self.can_restart:
            self._restored = self._sample()

    # ------------------------------------------------------------------ a step

    def before_forward(self) -> None:
        """Look for writes now, unless that can wait until the optimizer's update."""
        if not self.active:
            return
        self.settle()
        self._recall_write()
        self._end_restored()
        if not self._compares_after_backward:
            self._begin_step()
            # Syncs may run before this forward pass. After a round, a correction may put back weights that it has kept.
            if not self.engine.begun or (self.engine.corrections and self.engine.communicates(self.engine.step)):
                self.protect()
        elif not self.has_begun and not self.engine.step:
            self.synced()
        elif self.engine.step and not self._steps:
            # After a resume, the size of a step is unknown, so a clamp in this pass would count as a write.
            self.compare()
            self._last = None

    def _recall_write(self) -> None:
        if not self.has_begun and any(lane.overwritten for lane in lanes_of(self.engine.runners)):
            # The run was saved between a write and the agreement on it.
            self.write()

    def before_update(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return the closure for an optimizer's step. If possible it looks for writes, including those of the forward pass."""
        if not (self.active and self._compares_after_backward):
            self._begin_step()
            return closure

        def closure_and_look() -> Any:
            loss = closure()
            self._begin_step()
            return loss

        return closure_and_look

    def _begin_step(self) -> None:
        self.compare()
        self._in_step = True

    @override
    def compare(self) -> None:
        """Look for writes, except within a step, where the optimizer may have changed the weights."""
        if not self.active or self._in_step or self._is_still_written is not None:
            return
        self._recall_write()
        earlier, self.written = self.written, False
        super().compare()
        if self.written is not False:
            self._forget_alone(torch.as_tensor(self.written))
        self.written = earlier | self.written
        if self._obstacle is not None and self.on_write != "note":
            self.refuse(self._obstacle, "load them before fit, or use DiLoCoStrategy")

    @override
    def stepped(self) -> None:
        self._in_step = False
        if self.engine.rollbacks is not None:
            self.engine.rollbacks.end_step(self.engine.step + 1)
        if self.active:
            super().stepped()

    @override
    def synced(self) -> None:
        if self.active:
            super().synced()

    # ------------------------------------------------------------------ after a write

    def _forget_alone(self, written: Tensor) -> None:
        """Keep relays and corrections from acting on undone steps, without waiting for the device."""
        for lane in self._relays:
            for kept in lane.channel.state.combine.values():
                kept.masked_fill_(written.to(kept.device), 0)
        if self.needs_agreement and self.engine.corrections:
            _later.read(written, partial(self._restart_corrections, self._restarts))

    def _restart_corrections(self, restarts: int, written: list[float]) -> None:
        # After the agreement, no rank may change them alone.
        if written[0] and restarts == self._restarts:
            restart_each(self.engine.corrections)

    def write(self) -> None:
        """Note a write that was found in another way."""
        if self.active:
            self.written = True

    def protect(self) -> None:
        """Keep written weights out of all rounds until :meth:`restart`. Call it before syncs run; it waits for the device."""
        if self._renewed_alone and self._obstacle is None and self.was_written():
            self.engine.renew()
            self.forget()
        if self.needs_agreement and self.engine.world.size == 1 and self.was_written():
            # There is no other rank to agree with.
            self.restart()
        elif self.can_restart and self.was_written():
            restart_each(self.engine.corrections)
            self._mark(True)

    def _mark(self, overwritten: bool) -> None:
        for runner in self.engine.runners:
            for lane in runner.lanes:
                lane.overwritten = overwritten and runner.uses_earlier_weights

    def write_unless_undone(self, is_still_written: Callable[[], bool]) -> None:
        """Note a write that the user's code may undo until :meth:`settle`, as a moving average does. Checkpoints keep it."""
        if self.can_restart:
            self._is_still_written = is_still_written
            self._mark(True)
        else:
            self.write()

    def settle(self) -> None:
        """Decide on such a write, because the weights are needed now."""
        is_still_written, self._is_still_written = self._is_still_written, None
        if is_still_written is None:
            return
        self._mark(False)
        if is_still_written():
            self.write()
            self.protect()
        self.synced()

    def restart(self) -> None:
        """Let the plan forget earlier weights. Call it on all ranks at the same step."""
        self.engine.run(self.engine.restart())
        self._restarts += 1
        self.forget()
        if self.needs_agreement and not self._told:
            self._told = True
            effect = "one round is an uncompressed average, and outer momentum starts again"
            rank_zero_info(
                f"step {self.engine.step}: weights were written outside the optimizer. After each such write, "
                + (effect if self.can_restart else "the plan's corrections start again")
            )

    def refuse(self, obstacle: str, advice: str) -> None:
        """Stop the run if this rank has found a write. It does not wait for the device."""
        # The flag may be a tensor, and testing its value would wait for the device.
        if self.written is not False:
            _later.read(torch.as_tensor(self.written), partial(_refuse, self.engine.step, obstacle, advice))


def _refuse(step: int, obstacle: str, advice: str, written: list[float]) -> None:
    if written[0]:
        raise RefusalError(
            f"step {step}: weights were written outside the optimizer, and {obstacle} would mix them with earlier steps; {advice}"
        )


def _keepers_of_weights(engine: Engine, can_restart: bool, clears_relays: bool) -> Iterator[str]:
    """Yield the components that keep earlier weights, or quantities derived from them, and cannot forget them."""
    for correction, bound in zip(engine.plan.corrections, engine.corrections, strict=True):
        # A mask takes the weights that it holds still from each step.
        keeps = correction.slots - {"gradients"} and bound.state() and not bound.positions
        if keeps and not (bound.restarts and can_restart):
            yield repr(correction)
    for sync in engine.plan:
        if isinstance(sync.combine, RelaySum) and not clears_relays:
            yield repr(sync.combine)


def updates_last(optimizer: Optimizer) -> bool:
    """Whether an optimizer is known to leave the weights alone until its closure has returned; SAM, for one, does not."""
    return type(optimizer).__module__.startswith(("torch.optim", "lightning_dopt.optim"))
