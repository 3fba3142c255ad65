"""Ranks of unequal speed with rounds of equal length: slow ranks skip some steps of a round."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.identity import difference
from lightning_dopt.checkpoints.format import migrated, stamp
from lightning_dopt.comm.world import Comm, Pending
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule
from lightning_dopt.plan import Plan
from lightning_dopt.sync.pace import LocalSteps, Turns


def check_pace(owner: str, pace: LocalSteps | None, plan: Plan, n: int | None = None) -> None:
    """Refuse a pace that does not suit a plan or, if it is known, the number of ranks.

    Raises:
        ValueError: the plan has corrections, or speeds are given for another number of ranks.
    """
    if pace is None:
        return
    if not isinstance(pace, LocalSteps):
        raise RefusalError(f"{owner}(pace={pace!r}): must be None or LocalSteps(...)")
    if n is not None and pace.speeds is not None and len(pace.speeds) != n:
        raise RefusalError(f"{owner}(pace={pace!r}): must have {n} speeds, one per rank")
    if plan.corrections:
        raise RefusalError(
            f"{owner}(pace={pace!r}): slow ranks skip steps, and {plan.corrections[0]!r} counts every step"
        )


class Pacer:
    """Decides which steps of a round this rank takes, and measures its speed.

    In a round of ``H`` steps a rank of speed ``v`` takes ``H_i = floor(v / v_max * H)`` of them: those with communication, and
    others spread evenly (:class:`~lightning_dopt.sync.pace.Turns`). Step numbers, batches, schedules and epochs stay the same on
    all ranks. At the end of each round an all-reduce of one number (8 bytes of overhead) finds the largest speed. If the plan
    overlaps communication and training, its result is used one round later, so that no rank waits for it.

    Args:
        pace: Steps per round, and whether they follow the speed.
        engine: The rank's engine.

    Source: dynamic local updates (DyLU) of Liu et al., arXiv 2401.09135, with a common end of the round.
    """

    def __init__(self, pace: LocalSteps, engine: Engine) -> None:
        self.pace = pace
        self.engine = engine
        self.round_steps = pace.steps
        """Steps that this rank takes in this round."""
        if pace.dynamic and pace.speeds is not None:
            self.round_steps = pace.of(pace.speeds[engine.world.rank], max(pace.speeds))
        self.taken = 0
        """Optimizer steps that this rank has taken."""
        self._turns = Turns(pace.steps)
        self._speed = 1.0
        """Steps per second in the last round."""
        self._seconds = 0.0
        self._steps = 0
        self._since: tuple[float, float] | None = None
        """The time at which the clock was started, and the seconds that this rank had waited by then."""
        self._pending: tuple[float, Pending] | None = None
        """The speed that this rank has sent last, and the all-reduce that finds the largest one."""

    @property
    def takes_part(self) -> bool:
        """Whether this rank takes the next step."""
        step = self.engine.step + 1
        return self._turns.takes(step, self.round_steps, self.engine.communicates(step))

    def follow(self, engine: Engine) -> None:
        """Continue with the engine that has replaced the first."""
        self.engine = engine

    def begin(self) -> None:
        """Start a step; time since the last one, such as loading of data, counts unless :meth:`rest` was called."""
        if self._since is None:
            self.resume()

    def computed(self) -> None:
        """Stop the clock after computing; communication follows until :meth:`resume`."""
        self.begin()
        assert self._since is not None
        began, stalled = self._since
        # Waiting for others is not slowness.
        self._seconds += time.perf_counter() - began - (self.engine.world.ledger.stall_s - stalled)
        self._steps += 1
        self.taken += 1

    def resume(self) -> None:
        """Restart the clock after communication."""
        self._since = (time.perf_counter(), self.engine.world.ledger.stall_s)

    def rest(self) -> None:
        """Stop the clock until the next step, such as for validation."""
        self._since = None

    def agree(self) -> Comm[None]:
        """At the end of a round, find out how many steps this rank takes in the next one. Call it after each step."""
        round_ends = self.engine.step % self.pace.steps == 0
        if not round_ends or not self.pace.dynamic:
            return
        if self._seconds > 0.0:
            self._speed = self._steps / self._seconds
        self._seconds = 0.0
        self._steps = 0
        world = self.engine.world
        device = self.engine.flat.lanes[0].live.device
        earlier = self._pending
        own = torch.tensor([self._speed], dtype=torch.float64, device=device)
        self._pending = (self._speed, world.all_reduce_max(own, "pace"))
        due = earlier if self.engine.plan.overlaps else self._pending
        if due is not None:
            speed, pending = due
            fastest = yield pending
            self.round_steps = self.pace.of(speed, float(fastest.item()))

    def state_dict(self) -> dict[str, Any]:
        """The state in the middle of a round."""
        turns = self._turns.state_dict()
        return {**stamp(pace=self.pace), "round_steps": self.round_steps, "taken": self.taken, "turns": turns}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue where :meth:`state_dict` was taken; the time of the round's first part is lost.

        Raises:
            ValueError: the state was saved with another pace.
        """
        state = migrated("pace", state)
        if difference(state["identity"]["pace"], self.pace, "pace"):
            raise RefusalError(f"pace={self.pace!r}: the checkpoint was written with {state['pace']}")
        self.round_steps = int(state["round_steps"])
        self.taken = int(state["taken"])
        self._turns.load_state_dict(state["turns"])


def check_module(pace: LocalSteps, module: LightningModule) -> None:
    """Refuse a module with steps that cannot be skipped.

    Raises:
        ValueError: manual optimization.
    """
    if not module.automatic_optimization:
        raise RefusalError(f"pace={pace!r}: skips calls of training_step, which needs automatic optimization")


def skipped_loss(device: torch.device) -> Tensor:
    """The loss of a skipped step: zero, without parameters. Lightning refuses ``None`` on several ranks."""
    return torch.zeros((), device=device, requires_grad=True)
