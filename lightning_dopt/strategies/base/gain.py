"""The last line of a fit: what it has sent, what DDP would have sent, and how long it has waited."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from lightning_dopt.comm.ledger import Ledger, all_reduce_bytes
from lightning_dopt.engine import Engine
from lightning_dopt_command.units import as_bytes


class Gain:
    """Counts from now on. A resumed run so reports only its own steps.

    Args:
        ledger: That of this rank.
        step: The number of steps that are complete.
    """

    def __init__(self, ledger: Ledger, step: int) -> None:
        self._ledger = ledger
        self._step = step
        self._began = time.perf_counter()
        self._sent = ledger.bytes + ledger.overhead
        self._crossing = ledger.crossing
        self._waited = ledger.stall_s

    def line(
        self, step: int, engine: Engine | None = None, gather: Callable[[int], Mapping[int, int]] | None = None
    ) -> str:
        """Return the line of rank 0; it is empty without a step. Collective if machines have several ranks.

        Args:
            step: The number of steps that are complete.
            engine: Has the whole model, as a rank of DDP would. Without it, DDP's bytes are not known.
            gather: Returns a number of each rank, if all can still answer.
        """
        ledger = self._ledger
        steps = step - self._step
        if steps <= 0:
            return ""
        sent = f"rank 0 sent {as_bytes(ledger.bytes + ledger.overhead - self._sent)}"
        if engine is not None and gather is not None and engine.world.per_machine > 1:
            by_rank = gather(ledger.crossing - self._crossing)
            leaving = sum(by_rank[rank] for rank in range(engine.world.per_machine))
            sent = f"this machine sent {as_bytes(leaving)} to the others"
        if engine is not None:
            # A ring leaves a machine once, so this is the figure of a rank and of a machine.
            gradients = sum(parameter.nbytes for parameter in engine.parameters.values())
            sent += f", where DDP would have sent {as_bytes(steps * all_reduce_bytes(gradients, engine.world.size))}"
        share = (ledger.stall_s - self._waited) / (time.perf_counter() - self._began)
        unit = "step" if steps == 1 else "steps"
        return f"In {steps:,} {unit} {sent}, and waited for messages {share:.0%} of the time."
