"""The last line of a fit: what it has sent, what DDP would have sent, and how long it has waited."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from torch import nn

from lightning_dopt.comm import outside
from lightning_dopt.comm.ledger import Ledger, all_reduce_bytes
from lightning_dopt.compress import ErrorFeedback, Int8
from lightning_dopt.engine import Engine
from lightning_dopt.plan import Plan
from lightning_dopt_command.units import as_bytes

_LITTLE = 0.05
"""The share of the bytes or of the time that is not worth another strategy."""
_MUCH = 0.2
"""The share of the time from which waiting for another rank is worth a sentence."""


class Gain:
    """Counts from now on. A resumed run so reports only its own steps.

    Args:
        ledger: That of this rank.
        step: The number of steps that are complete.
        tells_bytes: Whether the line has the bytes, and not only the waiting.
    """

    def __init__(self, ledger: Ledger, step: int, tells_bytes: bool = True) -> None:
        self._tells_bytes = tells_bytes
        self._ledger = ledger
        self._step = step
        self._began = time.perf_counter()
        self._sent = ledger.bytes + ledger.overhead
        self._crossing = ledger.crossing
        self._waited = self._all_waits

    @property
    def _all_waits(self) -> float:
        """The seconds of waiting in the plan, and in the strategy's other collectives."""
        return self._ledger.stall_s + outside.tally().waited

    def line(
        self,
        step: int,
        gather: Callable[[Any], Mapping[int, Any]] | None = None,
        engine: Engine | None = None,
        module: nn.Module | None = None,
    ) -> str:
        """Return the line of rank 0; it is empty without a step. Collective.

        Args:
            step: The number of steps that are complete.
            gather: Returns plain data of each rank, if all can still answer.
            engine: Has the whole model, as a rank of DDP would. Without it, DDP's bytes are not known.
            module: That model, for its buffers.
        """
        ledger = self._ledger
        steps = step - self._step
        if steps <= 0:
            return ""
        own_share = (self._all_waits - self._waited) / (time.perf_counter() - self._began)
        own = (ledger.crossing - self._crossing, own_share)
        reports = {0: own} if gather is None else gather(own)

        sent = ledger.bytes + ledger.overhead - self._sent
        text = f"rank 0 sent {as_bytes(sent)}"
        per_machine = 1 if engine is None or gather is None else engine.world.per_machine
        if per_machine > 1:
            sent = sum(reports[rank][0] for rank in range(per_machine))
            text = f"this machine sent {as_bytes(sent)} to the others"
        has_saved, sends_copies = True, False
        if engine is not None:
            by_ddp = steps * _bytes_of_ddp(engine, module, engine.world.size // per_machine)
            text += f", where DDP would have sent {as_bytes(by_ddp)}"
            has_saved = sent < (1 - _LITTLE) * by_ddp
            sends_copies = per_machine > 1 and engine.plan.within == 1 and sent > (1 + _LITTLE) * by_ddp

        # The link holds up every rank. A slow loader or device holds up all but its own.
        shares = {rank: share for rank, (_, share) in reports.items()}
        slowest = min(shares, key=shares.__getitem__)
        share = shares[slowest]
        unit = "step" if steps == 1 else "steps"
        subject = f"{text}, and" if self._tells_bytes else "the run"
        line = f"In {steps:,} {unit} {subject} waited for messages {share:.0%} of the time."
        if sends_copies:
            line += (
                " Each rank sent its own messages; within='auto' makes a machine one replica, which sends them once."
            )
        elif not has_saved and share < _LITTLE:
            line += " DDP would have done as well."
        if share >= _MUCH and engine is not None:
            line += f" {_remedy(engine.plan)}"
        if max(shares.values()) - share >= _MUCH:
            line += f" Rank {slowest} was slow, and held others up for {max(shares.values()) - share:.0%} of the time."
        return line


def _remedy(plan: Plan) -> str:
    """Return a sentence with the option or the name that would wait less."""
    if _sends_eight_bits(plan):
        return 'strategy="adaptive_ddp" would send less.'
    if not plan.is_for_slow_links:
        return 'strategy="slow_link" would wait less, since its messages travel while it computes.'
    if plan.fit_link:
        return "Its rounds follow the link, so validate and save less often, as with check_val_every_n_epoch=4."
    return "A larger sync_every would wait less; without that option, the rounds follow the link."


def _sends_eight_bits(plan: Plan) -> bool:
    sent = [(sync.what.slot, sync.codec) for sync in plan.between_replicas()]
    return sent == [("gradients", ErrorFeedback(Int8()))] and not plan.corrections


def _bytes_of_ddp(engine: Engine, module: nn.Module | None, machines: int) -> int:
    """Return the bytes that leave the first machine in a step of DDP."""
    gradients = sum(parameter.nbytes for parameter in engine.parameters.values())
    # Rank 0 broadcasts all buffers before each forward pass.
    buffers = 0 if module is None else sum(buffer.nbytes for buffer in module.buffers())
    if machines == 2:
        # NCCL takes its tree there, which sends one model each way.
        return gradients + buffers
    # A ring leaves a machine once, so this is the figure of a rank and of a machine.
    return all_reduce_bytes(gradients, engine.world.size) + buffers
