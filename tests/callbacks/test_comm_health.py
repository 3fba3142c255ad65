"""CommHealth names slow ranks, slow links and hanging ranks, and no others."""

from __future__ import annotations

import io
import sys
import time
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist

from lightning_dopt import AsyncGossipStrategy, GossipStrategy, LocalSGDStrategy, ReplicaStrategy, Ring
from lightning_dopt.callbacks import CommHealth
from lightning_dopt.callbacks.health_report import metrics, table
from lightning_dopt.callbacks.stragglers import Lasting, Slow, slow_links, slow_ranks
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.processes.hangs import Hangs, describe
from lightning_dopt.processes.watch import Watch
from lightning_dopt.strategies.base import strategy as base
from lightning_dopt.strategies.replica.batch_times import Times
from lightning_dopt.topology import FromAdjacency
from tests.support.clock import VirtualTime, real_time
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

Matrix = list[list[float]]


def ranks(computing: list[float], waiting: list[float], loading: list[float] | None = None) -> dict[int, Times]:
    """Times by rank, from milliseconds."""
    loading = loading or [0.0] * len(computing)
    rows = zip(computing, loading, waiting, strict=True)
    return {rank: Times(c / 1000, load / 1000, w / 1000) for rank, (c, load, w) in enumerate(rows)}


def linked(n: int, delays: dict[tuple[int, int], float], links: Callable[[int, int], bool]) -> dict[int, Times]:
    """Ranks that compute 20 ms and wait 1 ms for each neighbor ``j``, or ``delays[rank, j]``."""
    return {
        i: Times(0.02, 0.0, 0.01, {j: delays.get((i, j), 1.0) / 1000 for j in range(n) if links(i, j)})
        for i in range(n)
    }


def ring(i: int, j: int) -> bool:
    return (i - j) % 8 in (1, 7)


# ---------------------------------------------------------------------- decisions


def test_the_rank_that_works_longest_and_waits_least_is_slow() -> None:
    """Measured on four ranks of which the third was delayed by 20 ms per step."""
    measured = ranks([17, 12, 37, 11], [36, 38, 16, 42])
    assert slow_ranks(measured, 0.2) == [Slow("computing", (2,), 0.037, 0.012)]
    assert slow_ranks(measured, 0.5) == []  # it costs 22 ms of a step of 53 ms


@pytest.mark.parametrize(
    ("times", "found"),
    [
        (ranks([10, 30], [20, 0]), [("computing", (1,))]),
        (ranks([10, 10, 30, 30, 10], [20, 20, 0, 0, 20]), [("computing", (2,)), ("computing", (3,))]),
        (ranks([10, 10, 10], [20, 20, 0], [0, 0, 20]), [("loading", (2,))]),
        (ranks([30, 30, 10, 30], [0, 0, 20, 0]), []),  # one fast rank does not make the others slow
        (ranks([10, 10, 30, 10], [0, 0, 0, 0]), []),  # no rank waits
        (ranks([10, 10, 10], [50, 50, 50]), []),  # the network is slow for all
        (ranks([10], [0]), []),
    ],
    ids=["two ranks", "two of five", "loading", "one fast", "no waiting", "all wait", "alone"],
)
def test_slow_ranks(times: dict[int, Times], found: list[tuple[str, tuple[int, ...]]]) -> None:
    assert [(slow.cause, slow.ranks) for slow in slow_ranks(times, 0.2)] == found


@pytest.mark.parametrize(
    ("delays", "found"),
    [
        ({(2, 3): 20, (3, 2): 20}, [("link", (2, 3))]),
        ({(2, 3): 20}, []),  # rank 3 is late, its link is not
        ({(1, 2): 20, (2, 1): 20, (2, 3): 20, (3, 2): 20}, [("network", (2,))]),
        ({}, []),
    ],
    ids=["link", "late rank", "both links of a rank", "none"],
)
def test_slow_links(delays: dict[tuple[int, int], float], found: list[tuple[str, tuple[int, ...]]]) -> None:
    times = linked(8, delays, ring)
    assert [(slow.cause, slow.ranks) for slow in slow_links(times, 0.2)] == found
    assert slow_links(times, 2.0) == []  # none costs two steps


def test_a_slow_rank_and_a_slow_link_at_once() -> None:
    """Rank 5 computes 40 ms longer, so its neighbors wait for it; messages between ranks 1 and 2 take 30 ms."""
    times = linked(8, {(4, 5): 40, (6, 5): 40, (1, 2): 30, (2, 1): 30}, ring)
    times = {rank: Times(own.computing, 0.0, 0.04, own.links) for rank, own in times.items()}
    times[5] = Times(0.06, 0.0, 0.001, times[5].links)
    assert slow_ranks(times, 0.2) == [Slow("computing", (5,), 0.06, 0.02)]
    assert slow_links(times, 0.2) == [Slow("link", (1, 2), 0.03, 0.001)]


@pytest.mark.parametrize("n", [2, 3, 8])
def test_equally_fast_ranks_are_not_reported(n: int) -> None:
    """200 windows of medians and means over 50 noisy steps; every tenth step takes three times as long."""
    generator = torch.Generator().manual_seed(n)
    lasting = Lasting(3)
    for _ in range(200):
        work = 0.02 * (0.3 * torch.randn(n, 50, generator=generator)).exp()
        work = torch.where(torch.rand(n, 50, generator=generator) < 0.1, 3 * work, work)
        waiting = (work.max(0).values - work).mean(1).tolist()
        noise = 0.002 * torch.rand(n, n, generator=generator)
        times = {
            i: Times(
                float(work[i].median()), 0.0, waiting[i], {j: float(noise[i, j]) + waiting[i] / n for j in range(n)}
            )
            for i in range(n)
        }
        assert lasting.new(slow_ranks(times, 0.2) + slow_links(times, 0.2)) == []


def test_a_finding_is_reported_once_until_it_changes() -> None:
    slow, lasting = Slow("computing", (1,), 0.03, 0.01), Lasting(3)
    pattern = "110111101101110001110"  # 1: found in this window
    new = [len(lasting.new([slow] if found == "1" else [])) for found in pattern]
    assert "".join(map(str, new)) == "000001000000000000010"


def test_lines_and_metrics() -> None:
    measured = ranks([17, 12, 37, 11], [36, 38, 16, 42])
    logged = metrics(measured)
    assert logged == {"health/late_rank": 2.0, "health/late_s": pytest.approx(0.025), "health/network_s": 0.016}
    assert str(slow_ranks(measured, 0.2)[0]) == (
        "rank 2 is slow, and the others wait for it: computing takes 37 ms per batch, 12 ms on other ranks"
    )
    lines = table(measured).splitlines()
    assert lines[1].split() == ["rank", "2", "37.0", "0.0", "16.0"]
    assert len(lines) == 5
    lines = table(linked(8, {(2, 3): 20, (3, 2): 30}, ring)).splitlines()
    assert lines[10].split() == ["ranks", "2,", "3", "20.0"]


# ---------------------------------------------------------------------- hangs


def test_who_is_waited_for() -> None:
    late = Waiting(7, "sync 'gradients'")
    assert describe({0: late, 1: late, 3: late}, 4) == "3 rank(s) wait for rank(s) 2 at step 7, sync 'gradients'"
    chain = {0: Waiting(9, "sync 'a'", (1,)), 1: Waiting(8, "sync 'a'", (2,))}  # ranks 3 and 4 make progress
    assert describe(chain, 5) == "2 rank(s) wait for rank(s) 2 at step 8, sync 'a'"
    assert describe({0: late, 1: Waiting(8, "barrier")}, 2) == (
        "all ranks wait for messages: rank(s) 0 at step 7, sync 'gradients'; rank(s) 1 at step 8, barrier"
    )


def test_a_hang_is_printed_once(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    clock = VirtualTime()
    monkeypatch.setattr("lightning_dopt.processes.hangs.time", clock)
    store = dist.HashStore()
    places: dict[int, Waiting | None] = {0: Waiting(3, "barrier"), 1: Waiting(3, "barrier"), 2: None}
    hangs = [Hangs(Watch(store, rank, 3, patience=50.0), partial(places.get, rank), 0.2) for rank in places]

    def check(seconds: float) -> list[str]:
        for _ in range(round(seconds / 0.01)):
            for hang in hangs:
                hang.check()
            clock.sleep(0.01)
        return capsys.readouterr().err.splitlines()

    assert check(0.05) == []
    assert check(0.4) == ["[rank 0] no progress for 0 s: 2 rank(s) wait for rank(s) 2 at step 3, barrier"]
    places |= {0: None, 1: None}
    assert check(0.3) == []
    places[2] = Waiting(4, "barrier")
    assert check(0.3) == ["[rank 2] no progress for 0 s: 1 rank(s) wait for rank(s) 0, 1 at step 4, barrier"]


# ---------------------------------------------------------------------- real ranks


class Late:
    """An operation that takes longer."""

    def __init__(self, work: Any, seconds: float) -> None:
        self.work, self.seconds = work, seconds

    def wait(self) -> None:
        time.sleep(self.seconds)
        self.work.wait()


class Sleeper(Regressor):
    """Rank 2 sleeps.

    Args:
        nap: Seconds by batch.
    """

    def __init__(self, nap: Callable[[int], float]) -> None:
        super().__init__()
        self.nap = nap

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        if self.trainer.global_rank == 2:
            time.sleep(self.nap(batch_idx))
        return super().training_step(batch, batch_idx)


@pytest.mark.slow
@real_time
def test_a_slow_rank_a_slow_link_and_a_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    """First messages between ranks 0 and 1 are late, and rank 2 sleeps in step 33. Then it sleeps in every step."""
    monkeypatch.setattr(base, "Watch", partial(Watch, poll=0.1))
    row = FromAdjacency([[1], [0, 2], [1]])

    def job(rank: int) -> tuple[list[Slow], list[Slow], list[str], str, dict[str, float]]:
        start = dist.batch_isend_irecv

        def delayed(operations: list[dist.P2POp]) -> list[Any]:
            works = zip(start(operations), operations, strict=True)
            return [Late(w, 0.08) if o.op is dist.irecv and {rank, o.peer} == {0, 1} else w for w, o in works]

        dist.batch_isend_irecv = delayed
        sys.stderr = errors = io.StringIO()
        options: dict[str, Any] = {"patience": 1, "slow_ratio": 0.1}
        gossip, mean = CommHealth(window=10, hang_timeout=1.0, **options), CommHealth(window=3, **options)
        with warnings.catch_warnings(record=True) as warned:
            module = Sleeper(lambda batch: 2.5 * (batch == 32))
            trainer(GossipStrategy(row), 3, max_steps=33, callbacks=[gossip]).fit(module, regression(3 * 4 * 33))
            fitter = trainer(LocalSGDStrategy(1), 3, max_steps=6, callbacks=[mean])
            fitter.fit(Sleeper(lambda batch: 0.6), regression(3 * 4 * 6))
        lines = [text for w in warned if " slow" in (text := str(w.message))]
        logged = {name: float(value) for name, value in fitter.callback_metrics.items()}
        return gossip.report.reported, mean.report.reported, lines, errors.getvalue(), logged

    (gossip, mean, lines, printed, logged), *others = on_ranks(job, 3)
    link = next(slow for slow in gossip if slow.cause == "link")  # a busy machine may slow a rank down as well
    assert link.ranks == (0, 1)
    assert link.seconds >= 0.08
    assert [(slow.cause, slow.ranks) for slow in mean] == [("computing", (2,))]
    assert mean[0].seconds >= 0.6
    assert [line.partition(": ")[2] for line in lines] == [str(slow) for slow in gossip + mean]
    assert printed.count("wait for rank(s) 2 at step 33, sync 'parameters'") == 1
    assert logged["health/late_rank"] == 2.0
    assert logged["health/late_s"] > 0.3
    for nothing, _, quiet, other, _ in others:
        assert (nothing, quiet) == ([], [])
        assert "wait for" not in other


def test_refusals() -> None:
    with pytest.raises(ValueError, match=r"^CommHealth\(window=0\): must be"):
        CommHealth(window=0)
    for strategy in ("auto", GossipStrategy(Ring(), on_lost_peer="continue"), AsyncGossipStrategy()):
        with pytest.raises(ValueError, match=r"^CommHealth: needs a ReplicaStrategy .*, not \w+$"):
            CommHealth().setup(trainer(strategy), Regressor(), "fit")


def test_one_rank_has_nobody_to_compare_with() -> None:
    health = CommHealth(window=1)
    trainer(ReplicaStrategy(), 1, max_steps=3, callbacks=[health]).fit(Regressor(), regression())
    assert health.report.reported == []
