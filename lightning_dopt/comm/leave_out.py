"""Timing of rounds that do not wait for the slowest ranks."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.comm.links import OnLostPeer
from lightning_dopt.errors import RefusalError

PART = 2**16
"""Size in bytes from which a tensor is summed by several ranks."""
SLACK = 0.25
"""Default time that a round waits for late ranks, as a fraction of the time that it has taken so far."""


class LeaveOut:
    """Timing of one rank, for rounds that may end without the slowest ranks.

    A round ends when all ranks have come, or ``patience`` after the last but ``ranks`` of them, but it does not wait again for
    ranks that are missing since an earlier round. So every round has more than half of the ranks. The first round waits for
    all: it measures how long rounds take.

    A rank that comes too late gets the result of the round, and takes part in the next one with the contribution that it
    already has. It begins no step that would make it late again, see :meth:`has_time`. So it is in time again after that.

    Source: partial collectives of Li et al., "Taming Unbalanced Training Workloads in Deep Learning with Partial Collective
    Operations", arXiv 1908.04207, with a fixed number of ranks, and late ranks that wait for the next round.

    Args:
        ranks: Number of ranks that a round leaves out at most; fewer than half.
        patience: Seconds that a round waits for them; ``None``: a quarter of the time that it has taken so far.
    """

    def __init__(self, ranks: int, patience: float | None = None) -> None:
        self.ranks = ranks
        self.patience = patience
        self.missed = 0
        """Number of rounds that have ended without this rank."""
        self.began: float | None = None
        """Time at which the current round began for the ranks that were in time, on the clock of this rank."""
        self.seconds = 0.0
        """Duration of the last round."""
        self.absent = False
        """Whether the last round has ended without this rank."""
        self.asks = False
        """Whether this rank asks all others to synchronize with it after the next round."""
        self.asked = False
        """Whether a rank has asked for that with the last round; the same on all ranks."""

    def wait_until(self, now: float) -> float:
        """Return the time at which a round ends without the missing ranks, if enough have come by ``now``."""
        assert self.began is not None
        taken = now - self.began
        if self.seconds:  # validation is no part of a round, though it may come between two
            taken = min(taken, 2 * self.seconds)
        if self.patience is None:
            return now + SLACK * taken
        return now + self.patience

    def end_round(self, now: float, seconds: float, contributes: bool) -> None:
        """Record that a round of ``seconds`` has ended, with or without this rank."""
        self.absent = not contributes
        if contributes or self.began is None:
            self.began = now
        else:
            self.began = min(now, self.began + seconds)
            self.missed += 1
        self.seconds = seconds

    def has_time(self, now: float, steps: int) -> bool:
        """Return whether a rank can take another step and be in time, if rounds have ``steps`` steps."""
        return self.began is None or now + self.seconds / steps <= self.began + self.seconds

    def state_dict(self, now: float) -> dict[str, float | None]:
        """Return the timing relative to ``now``."""
        # A duration is saved, since the next process has another clock.
        since = None
        if self.began is not None:
            since = now - self.began
        return {"missed": self.missed, "since": since, "seconds": self.seconds, "absent": self.absent}

    def load_state_dict(self, state: dict[str, float | None], now: float) -> None:
        """Continue from a state that was saved at the time that is ``now`` on the present clock."""
        self.missed = int(state["missed"] or 0)
        self.seconds = float(state["seconds"] or 0.0)
        self.absent = bool(state["absent"])
        self.began = None
        if state["since"] is not None:
            self.began = now - state["since"]


def parts(tensor: Tensor, contributors: Sequence[int]) -> dict[int, tuple[int, int]]:
    """Return which elements of a tensor each contributor sums, if some ranks are late: first and last, without empty parts."""
    owners = contributors[: 1 + tensor.nbytes // PART]
    cuts = [tensor.numel() * k // len(owners) for k in range(len(owners) + 1)]
    return {rank: cut for rank, cut in zip(owners, pairwise(cuts), strict=True) if cut[0] < cut[1]}


def bytes_sent(tensor: Tensor, contributors: Sequence[int], rank: int, size: int) -> int:
    """Return the bytes that a rank sends to sum a tensor over the contributors and give the sum to all ``size`` ranks."""
    if rank not in contributors:
        return 0
    first, last = parts(tensor, contributors).get(rank, (0, 0))
    return tensor.nbytes + (size - 2) * (last - first) * tensor.itemsize


def make_leave_out(
    owner: str, ranks: int, patience: float | None, size: int, on_lost_peer: OnLostPeer
) -> LeaveOut | None:
    """Return the timing of a rank, or ``None`` if rounds wait for all ranks.

    Args:
        owner: Name of the class with these options, for errors.
        ranks: Number of ranks that a round leaves out.
        patience: Seconds that it waits for them, or ``None``.
        size: World size; 1 if it is not known yet.
        on_lost_peer: What happens after a rank has failed.

    Raises:
        ValueError: a value out of range, half of the ranks or more, or ``on_lost_peer="continue"``.
    """
    check_int(owner, "leave_out", ranks, 0)
    if not ranks:
        return None
    if patience is not None:
        check_float(owner, "patience", patience, 0.0)
    if on_lost_peer != "end":
        raise RefusalError(
            f"{owner}(leave_out={ranks}, on_lost_peer={on_lost_peer!r}): rounds need all ranks alive, use 'end'"
        )
    if size == 1:
        return None
    if 2 * ranks >= size:
        raise RefusalError(
            f"{owner}(leave_out={ranks}): must be less than half of the {size} ranks; use 0 to wait for all"
        )
    return LeaveOut(ranks, patience)
