"""Time that an accelerator waits is counted once it is known."""

from __future__ import annotations

from dataclasses import dataclass

from lightning_dopt.comm.ledger import Ledger


@dataclass
class Event:
    """A moment in milliseconds, which comes when it is told to."""

    at: float
    over: bool = True

    def query(self) -> bool:
        return self.over

    def elapsed_time(self, end: Event) -> float:
        return end.at - self.at


def test_time_between_events_counts_when_the_second_is_over() -> None:
    ledger, end = Ledger(), Event(1500.0, over=False)
    ledger.stalled("a", 1.0)
    ledger.stalled_between("a", Event(1000.0), end)
    assert ledger.stall_s == 1.0
    end.over = True
    assert ledger.stall_s == 1.5
    assert ledger.state_dict()["a"]["stall_s"] == 1.5
    assert ledger.stall_s == 1.5
