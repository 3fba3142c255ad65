"""State of the links between ranks: lost ranks, and links to slow ranks that are paused."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, cast

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt.errors import RefusalError

OnLostPeer = Literal["end", "continue"]
REST = 8
"""Default number of exchanges that are skipped on a paused link."""
SLOW, DELAYED = 1, 2
"""Bits of the flag byte sent with a message: "you were slow, pause our link"; "I was delayed by other ranks"."""


@dataclass(eq=False, repr=False)
class Links:
    """State of one rank's links to all other ranks.

    The mixing weight of a link that is lost or paused is added to the self-weight of both ends.

    *Lost ranks* (``on_lost_peer="continue"``). A link on which a message failed stays lost, and the message counts as
    not received. The other end, if it is alive, sees the same failure.

    *Slow ranks* (``patience``). A rank that waited longer than ``patience`` seconds for a neighbor sets a flag in a
    byte sent with the next message on that link. Once both ends have exchanged this byte, they pause the link from the
    next optimizer step on and skip their next ``rest`` exchanges. Then they use the link again. A second flag tells
    that a rank was itself delayed at its last exchange, so that only the rank that causes the delay counts as slow.

    Both ends always have the same state of a link. So symmetric weights stay symmetric and rows keep their sums: the
    mean over the remaining ranks is preserved. With reversible weights the same holds for the weighted mean, with
    weights rescaled to sum to one.

    Args:
        rank: This rank.
        size: World size.
        on_lost_peer: ``"end"``: a failed message ends the run. ``"continue"``: the run continues without the lost rank.
        patience: Seconds to wait for a neighbor before its link is paused; ``None`` never pauses links.
        rest: Number of exchanges that are skipped on a paused link.
        owner: Name of the class in errors.

    Raises:
        ValueError: an argument out of range.
    """

    rank: int
    size: int
    on_lost_peer: OnLostPeer = "end"
    patience: float | None = None
    rest: int = REST
    owner: str = "Links"

    def __post_init__(self) -> None:
        check_links(self.owner, self.on_lost_peer, self.patience, self.rest)
        self.lost: set[int] = set()
        """The ranks with a lost link to this one."""
        self._paused: dict[int, _Pause] = {}
        self._slow: set[int] = set()
        self._delayed_at = -1
        self._steps = (-1, -1)

    @property
    def continues(self) -> bool:
        """Whether the run continues without a lost rank."""
        return self.on_lost_peer == "continue"

    def open(self, peers: Iterable[int], step: int) -> list[int]:
        """Return the ranks in ``peers`` with a link that is usable in this optimizer step."""
        return [j for j in peers if j not in self.lost and not self._is_paused(j, step)]

    def _is_paused(self, j: int, step: int) -> bool:
        pause = self._paused.get(j)
        if pause is None or step <= pause.since:
            return False
        if step != pause.last:  # counted once in a step, however often it is asked
            if pause.left == 0:
                del self._paused[j]
                return False
            pause.left = pause.left - 1
            pause.last = step
        return True

    def flag(self, j: int, step: int) -> int:
        """Return the flag byte to send to rank ``j`` with the next message."""
        if step != self._steps[1]:
            self._steps = (self._steps[1], step)
        delayed = self._delayed_at >= 0 and self._delayed_at in self._steps
        flag = 0
        if j in self._slow:
            flag |= SLOW
        if delayed:
            flag |= DELAYED
        return flag

    def record_exchange(self, j: int, step: int, sent: int, got: int, waited: float) -> None:
        """Update the link to rank ``j`` after an exchange.

        Args:
            j: The neighbor.
            step: Optimizer step of the exchange.
            sent: Flag byte that was sent.
            got: Flag byte that was received.
            waited: Seconds that this rank waited for the neighbor.
        """
        if self.patience is None:
            return
        late = waited > self.patience
        if late:
            self._delayed_at = step
        if (sent | got) & SLOW:  # both ends know both bytes, so they pause together
            self._paused[j] = _Pause(self.rest, step)
            self._slow.discard(j)
        elif late and not got & DELAYED:
            self._slow.add(j)

    def lose(self, j: int, step: int, why: str) -> None:
        """Mark the link to rank ``j`` as lost and warn, once per rank."""
        if j in self.lost:
            return
        self.lost.add(j)
        warnings.warn(f"rank {self.rank}, step {step}: lost rank {j}, continuing without it ({why})", stacklevel=2)


class _Pause:
    """A paused link: steps still to skip, step at which the pause began, and last step that was counted."""

    def __init__(self, left: int, since: int) -> None:
        self.left = left
        self.since = since
        self.last = since


def check_links(owner: str, on_lost_peer: str, patience: float | None, rest: int) -> None:
    """Check the options of :class:`Links`.

    Raises:
        ValueError: an argument out of range.
    """
    check_choice(owner, "on_lost_peer", on_lost_peer, ("end", "continue"))
    if patience is not None:
        check_float(owner, "patience", patience, 0.0, open_low=True)
    check_int(owner, "rest", rest, 1)
    if patience is None and rest != REST:
        raise RefusalError(
            f"{owner}(rest={rest!r}): has an effect only with patience=..., the seconds to wait for a neighbor"
        )


def make_links(rank: int, size: int, on_lost_peer: str, patience: float | None, rest: int, owner: str) -> Links | None:
    """Return the links of a rank, or ``None`` if the options allow neither lost ranks nor paused links."""
    check_links(owner, on_lost_peer, patience, rest)
    if on_lost_peer == "end" and patience is None:
        return None
    return Links(rank, size, cast(OnLostPeer, on_lost_peer), patience, rest, owner)
