"""What the package needs from gloo, asked of the installed version: outstanding rounds, survivors, time limits."""

from __future__ import annotations

import gc
import multiprocessing
import os
import re
import time
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt import ProcessGroupWorld, SyncError, plans
from lightning_dopt.engine import Engine
from tests.support.broken import Processes
from tests.support.clock import real_time

Ranks = Callable[..., list[Any]]


def message(source: int, target: int, turn: int, length: int = 5000) -> Tensor:
    g = torch.Generator().manual_seed(10_000 * turn + 100 * source + target)
    return torch.randint(0, 256, (length,), dtype=torch.uint8, generator=g)


def rounds(world: ProcessGroupWorld, first_tag: int, order: list[int]) -> int:
    """Start one exchange with both ring neighbors per entry of ``order``, then wait for them in that order."""
    world._tag = first_tag
    peers = [(world.rank - 1) % world.size, (world.rank + 1) % world.size]
    pending = []
    for turn in range(len(order)):
        send = {j: message(world.rank, j, turn) for j in peers}
        pending.append(world.exchange(send, dict.fromkeys(peers, 5000), "ring"))
    del send
    gc.collect()
    torch.full((40_000,), 7, dtype=torch.uint8)  # would take the place of a buffer that nobody kept alive
    right = 0
    for turn in order:
        got = pending[turn].wait()
        assert sorted(got) == sorted(peers)
        right += sum(torch.equal(got[j], message(j, world.rank, turn)) for j in peers)
    return right


@pytest.mark.parametrize("order", [[0, 1, 2, 3], [3, 1, 0, 2]])
def test_rounds_under_way_at_once_do_not_mix(ranks: Ranks, order: list[int]) -> None:
    assert ranks(rounds, 4, 0, order) == [8] * 4


def test_tags_start_again(ranks: Ranks) -> None:
    assert ranks(rounds, 4, 65534, [2, 1, 0]) == [6] * 4


def uneven(world: ProcessGroupWorld) -> list[int]:
    """A directed path 0 -> 1 -> 2 with lengths that differ by rank; rank 3 has no neighbor."""
    send = {world.rank + 1: message(world.rank, world.rank + 1, 0, 10 + world.rank)} if world.rank < 2 else {}
    receive = {world.rank - 1: 10 + world.rank - 1} if world.rank in (1, 2) else {}
    got = world.exchange(send, receive, "path").wait()
    for j, payload in got.items():
        assert torch.equal(payload, message(j, world.rank, 0, 10 + j))
    return [*got, world.ledger.bytes]


def test_directed_and_idle_ranks(ranks: Ranks) -> None:
    assert ranks(uneven, 4) == [[10], [0, 11], [1, 0], [0]]


def flags(world: ProcessGroupWorld) -> list[Tensor]:
    """Two maxima under way at once, of several types."""
    mine = [torch.eye(world.size, dtype=torch.uint8)[world.rank], torch.tensor([-1.5, 0.5]) * world.rank]
    pending = [world.all_reduce_max(each, "flags") for each in mine]
    assert all(work.wait() is each for work, each in zip(reversed(pending), reversed(mine), strict=True))
    return mine


@pytest.mark.parametrize("n", [2, 4])
def test_flags_of_all_ranks(ranks: Ranks, n: int) -> None:
    for told in ranks(flags, n):
        assert torch.equal(told[0], torch.ones(n, dtype=torch.uint8))
        assert torch.equal(told[1], torch.tensor([0.0, 0.5 * (n - 1)]))


def sums(world: ProcessGroupWorld) -> tuple[Tensor, Tensor]:
    g = torch.Generator().manual_seed(world.rank)
    mine = torch.randn(1001, generator=g)
    gathered = world.all_gather(mine.view(torch.uint8), "x").wait().view(torch.float32)
    return world.all_reduce(mine, "x").wait(), gathered


def test_sums_have_the_same_bits_everywhere(ranks: Ranks) -> None:
    answers = ranks(sums, 4)
    for total, gathered in answers:
        assert torch.equal(total, answers[0][0])
        torch.testing.assert_close(total, gathered.sum(0))


def between(rank: int, job: Callable[[ProcessGroupWorld], None], timeout: float = 1.0) -> None:
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    job(ProcessGroupWorld(timeout=timedelta(seconds=timeout)))


@pytest.mark.slow
def test_survivors_can_still_exchange() -> None:
    """After a rank has died, messages between the others arrive; what includes it fails long before any timeout."""
    meet = multiprocessing.get_context("fork").Barrier
    connected, done = meet(3), meet(2)

    def job(world: ProcessGroupWorld) -> None:
        world.step = 7
        connected.wait()
        if world.rank == 2:
            os._exit(3)
        with pytest.raises(RuntimeError):  # returns once the death has closed the connections
            dist.recv(torch.zeros(1), 2)
        other = 1 - world.rank
        for turn in range(3):
            got = world.exchange({other: message(world.rank, other, turn)}, {other: 5000}, "pair").wait()
            assert torch.equal(got[other], message(other, world.rank, turn))
        done.wait()
        with pytest.raises(SyncError, match=rf"^rank {world.rank}, step 7, sync 'all': no answer .* from some rank \("):
            world.all_reduce(torch.ones(3), "all").wait()
        with pytest.raises(SyncError, match=r"sync 'dead': no answer after .* s from rank\(s\) 2 \(.*"):
            world.exchange({2: message(0, 2, 0)}, {2: 5000}, "dead").wait()

    with Processes(lambda rank: between(rank, job, 3600.0), 3) as processes:
        ended = processes.join(50)
    assert {r: e.code for r, e in ended.items()} == {0: 0, 1: 0, 2: 3}, ended


@pytest.mark.slow
@real_time
def test_a_peer_that_does_not_answer() -> None:
    """The wait ends after ``timeout`` of the world, not of the default group."""

    def job(world: ProcessGroupWorld) -> None:
        if world.rank == 1:
            time.sleep(2.5)
            return
        world.step = 3
        start = time.monotonic()
        with pytest.raises(SyncError) as error:
            world.exchange({1: message(0, 1, 0)}, {1: 5000}, "pair").wait()
        assert 0.8 < time.monotonic() - start < 2.2
        assert re.fullmatch(
            r"rank 0, step 3, sync 'pair': no answer after 1\.\d s from rank\(s\) 1 \(Timed out .*\)", str(error.value)
        )

    with Processes(lambda rank: between(rank, job), 2) as processes:
        ended = processes.join(20)
    assert {r: e.code for r, e in ended.items()} == {0: 0, 1: 0}, ended


def failed_round(world: ProcessGroupWorld, during: str) -> Tensor:
    """The weights after a round of DiLoCo that has failed when it was started, or while it was waited for."""
    weights = torch.full((100,), 3.0, requires_grad=True)
    engine = Engine(plans.diloco(1), {"x": weights}, world)
    with torch.no_grad():
        weights.add_(1.0 + world.rank)

    def fails(*_: object, **__: object) -> object:
        raise SyncError("a rank has failed")

    world.all_reduce = fails if during == "send" else lambda *_: SimpleNamespace(wait=fails)  # type: ignore
    with pytest.raises(SyncError):
        engine.run(engine.after_step())
    del world.all_reduce
    return weights.detach()


@pytest.mark.parametrize("during", ["send", "wait"])
def test_after_a_failed_round_replicas_are_at_the_last_agreement(ranks: Ranks, during: str) -> None:
    """The message is formed in the weights, so the failed sum may have replaced them."""
    assert all(torch.equal(weights, torch.full((100,), 3.0)) for weights in ranks(failed_round, 2, during))


def closed_at_once(world: ProcessGroupWorld) -> bool:
    for _ in range(30):
        other = ProcessGroupWorld()
        other.all_gather(torch.zeros(9, dtype=torch.uint8), "bytes").wait()
        other.all_reduce(torch.zeros(9), "sum").wait()
        other.close()
    return other.closed


def test_a_world_closes_while_gloo_still_frees_tensors(ranks: Ranks) -> None:
    """With torch 2.4 that can be a deadlock."""
    assert all(ranks(closed_at_once, 3))
