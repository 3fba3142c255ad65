"""Rounds that fit the link: the closer of a round chooses the setting of the next. No communication.

The choice is that of fixed ranks, by :class:`~lightning_dopt.sync.ladder.Ladder`, from the times in the offers.
A slow site does not lengthen the rounds, which would cost more than it adds; it makes its offers ahead instead.
But while a site is behind the run, rounds grow with the time that this has lasted. So it can catch up although no round waits.

A few short rounds of a large model would keep a home link busy for minutes. So its run assumes such a link for each site that it
has not timed: at the start, and while one is behind.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from lightning_dopt.sync.ladder import DOWN, FRAGMENTS, INTERVALS, RUNGS, IntervalTimes, Ladder, Rung, first_fit
from lightning_dopt_command.store.log import Offer, Setting

SLOWEST = 20.0
"""No round waits for a site that is slower than the fastest by more than this factor. Its changes would be too old."""
STRETCH = 8
"""The steps between two rounds are at least those for which a site has been behind, divided by this."""
EXPECTED = 180.0
"""Seconds for which the only site of a large model keeps rounds that another could replay, after the start or a crash."""
CATCHING_UP = 2.0
"""A site that is behind can replay the rounds of a large model this many times as fast as they close."""
BUCKET_SECONDS, BUCKET_STEPS = 3.0, 32
"""At a bucket, records are so many seconds or steps apart, since each costs dozens of requests."""
SHORT_RUN = 600.0
"""Seconds of training before that holds. Long rounds would cost a short run more than its requests do."""


def spaced(interval: int, fastest: float, steps: int) -> int:
    """Return the steps between two records at a bucket, for a run that has taken so many."""
    if fastest * steps < SHORT_RUN:
        return interval
    least = min(BUCKET_SECONDS / fastest, BUCKET_STEPS)
    return next(length for length in INTERVALS if length >= max(least, interval))


def first_setting(start: int) -> Setting:
    """Return the first round of a run that begins at a step."""
    ladder = Ladder()
    rung = ladder.rung
    step = start + rung.interval
    earlier = [step + (slot - FRAGMENTS) * rung.interval for slot in range(FRAGMENTS)]
    return Setting(step, 0, rung.interval, rung.overlap, rung.bits, earlier, ladder.state_dict())


def following(setting: Setting, slots: Sequence[int]) -> Setting:
    """Return the next round, with the same rung. ``slots`` are the quarters that have tensors; the others get no round."""
    later = [slot for slot in slots if slot > setting.slot]
    if later:
        slot = later[0]
        distance = slot - setting.slot
    else:
        slot = slots[0]
        distance = slot + FRAGMENTS - setting.slot
    earlier = list(setting.earlier)
    earlier[setting.slot] = setting.step
    return replace(setting, step=setting.step + distance * setting.interval, slot=slot, earlier=earlier)


def is_too_slow(step_seconds: float, fastest: float) -> bool:
    """Return whether the run leaves a site with such steps behind."""
    return step_seconds > SLOWEST * fastest > 0.0


def choose(
    setting: Setting,
    slots: Sequence[int],
    offers: Sequence[Offer],
    fastest: float,
    reached: int,
    behind: bool,
    home: float = 0.0,
) -> Setting:
    """Return the setting of the next round.

    Args:
        setting: The round that closes.
        slots: The quarters that have tensors.
        offers: Those that it counts, and that were on time.
        fastest: Seconds of a step of the fastest site; 0 if none has measured them.
        reached: The step of the run after this round.
        behind: Whether a living site is trying to catch up.
        home: See :attr:`Member.home_transfer`.
    """
    chosen = following(setting, slots)
    offers = [offer for offer in offers if not is_too_slow(offer.step_seconds, fastest)]
    keep_zeros = any(offer.masked for offer in offers)
    ladder = Ladder.from_state_dict(setting.ladder)
    # A site that has just caught up has not timed a round yet.
    awaits_times = setting.stretched > 0 and not all(offer.latency for offer in offers)
    stretches = behind or awaits_times
    has_times = fastest > 0 and any(offer.latency for offer in offers)
    lonely = 0
    if home and len(offers) < 2:
        lonely = setting.lonely + chosen.step - setting.step
    expects_site = lonely > 0 and lonely * fastest < EXPECTED
    is_untimed = home > 0 and not ladder.recent
    if has_times and not (stretches or expects_site):
        _move(ladder, offers, fastest, keep_zeros, at_once=setting.stretched > 0 or is_untimed)
    elif is_untimed and fastest:
        ladder.index = RUNGS.index(_fitting(home, fastest, keep_zeros))
    rung = ladder.rung
    stretched = 0
    if stretches:
        stretched = setting.stretched + chosen.step - setting.step
        if home and fastest:
            rung = max(rung, _fitting(CATCHING_UP * home, fastest, keep_zeros), key=RUNGS.index)
        rung = _stretched(rung, stretched, keep_zeros)
    step = chosen.step
    if reached > setting.step:  # a site has returned from further ahead
        step = max(step, reached + rung.interval)
    return replace(
        chosen,
        step=step,
        interval=rung.interval,
        overlap=rung.overlap,
        bits=rung.bits,
        ladder=ladder.state_dict(),
        stretched=stretched,
        lonely=lonely,
    )


def _fitting(transfer: float, fastest: float, keep_zeros: bool) -> Rung:
    """Return the best rung for a link that takes so many seconds for each bit of a value."""
    rungs = [rung for rung in RUNGS if rung.bits > 1 or not keep_zeros]
    return first_fit(IntervalTimes(transfer, fastest, 0.0), rungs=rungs)


def _move(ladder: Ladder, offers: Sequence[Offer], fastest: float, keep_zeros: bool, at_once: bool) -> None:
    """Show the ladder the times of the slowest link. ``at_once``: take the rung that fits, without waiting for losses."""
    sample = IntervalTimes(max(o.transfer for o in offers), fastest, max(o.encoding for o in offers))
    latency = max(offer.latency for offer in offers)
    if at_once:
        rungs = [rung for rung in RUNGS if rung.bits > 1 or not keep_zeros]
        ladder.index = RUNGS.index(first_fit(sample, 1, DOWN, rungs, latency))
    ladder.observe(sample, keep_zeros=keep_zeros, latency=latency)


def _stretched(rung: Rung, steps: int, keep_zeros: bool) -> Rung:
    """Return a rung with rounds that are long enough for a site that has been behind for so many steps."""
    wanted = steps / STRETCH
    if wanted <= rung.interval:
        return rung
    if wanted > INTERVALS[-1]:
        return Rung(INTERVALS[-1], rung.bits if keep_zeros else 1)
    return Rung(next(length for length in INTERVALS if length >= wanted), rung.bits)
