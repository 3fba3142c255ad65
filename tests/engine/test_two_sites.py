"""Sites with fast links inside and slow ones between: each site is one replica of DiLoCo."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor

from lightning_dopt import DiLoCoStrategy, ErrorFeedback, Int8, Link, ProcessGroupWorld, Simulation, plans
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.compress.base import Codec
from lightning_dopt.engine import Engine
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.plan import Plan
from tests.support.broken import Troubled, crash
from tests.support.failing_ranks import fit, only_line, run
from tests.support.machines import bytes_sent, machines, move
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

Ranks = Callable[..., list[Any]]
H, STEPS, SITE = 3, 10, 2
SHAPES = {"w": (6, 5), "b": (7,)}  # 37 elements: shares are padded
TARGETS = torch.randn(4, 37, generator=torch.Generator().manual_seed(1))


def backward(rank: int, replica: dict[str, Tensor], step: int) -> None:
    """The gradient of a quadratic of this rank."""
    target = TARGETS[rank] * (1 + step % 2)
    for name, part in zip(SHAPES, target.split([30, 7]), strict=True):
        replica[name].grad = replica[name].detach() - part.view(SHAPES[name])


def of_a_site(site: int, replica: dict[str, Tensor], step: int) -> None:
    """The mean of the gradients of a site's ranks."""
    found = []
    for rank in range(SITE * site, SITE * site + SITE):
        backward(rank, replica, step)
        found.append([p.grad for p in replica.values()])
    for parameter, *grads in zip(replica.values(), *found, strict=True):
        parameter.grad = torch.stack(grads).mean(0)


def simulation(plan: Plan, n: int = 4, gradient: Any = backward, link: Link | None = None) -> Simulation:
    return Simulation(
        plan,
        n,
        lambda _: {name: torch.zeros(shape) for name, shape in SHAPES.items()},
        gradient,
        lambda ps: torch.optim.Adam(ps, lr=0.1),
        link=link,
        step_seconds=0.1,
    )


def train(world: ProcessGroupWorld, plan: Plan) -> tuple[dict[str, Tensor], dict[str, int]]:
    """One real rank."""
    replica = {name: torch.zeros(shape, requires_grad=True) for name, shape in SHAPES.items()}
    engine = Engine(plan, replica, world)
    optimizer = torch.optim.Adam(replica.values(), lr=0.1)
    for step in range(1, STEPS + 1):
        engine.run(engine.before_step())
        backward(world.rank, replica, step)
        engine.run(engine.on_gradients())
        optimizer.step()
        engine.run(engine.after_step())
    sent = {label: entry.bytes for label, entry in world.ledger.entries.items()}
    for part in world.parts.values():
        part.close()  # type: ignore[attr-defined]
    return {name: p.detach().clone() for name, p in replica.items()}, sent


def test_two_sites_are_two_replicas(ranks: Ranks) -> None:
    """Real processes, against plain DiLoCo on the mean batches of the sites; and what crosses between them."""
    plan = plans.diloco(H, 0.7, 0.5, within=SITE)
    plain = simulation(plans.diloco(H, 0.7, 0.5), 2, of_a_site).run(STEPS)
    simulated = simulation(plan).run(STEPS)
    found = ranks(train, 4, plan)
    message = 4 * 38  # with the padding
    for rank, (replica, sent) in enumerate(found):
        for name in SHAPES:
            torch.testing.assert_close(replica[name], plain.replicas[rank // SITE][name].detach())
            torch.testing.assert_close(replica[name], simulated.replicas[rank][name].detach())
        assert sent["parameters"] == STEPS // H * all_reduce_bytes(message // SITE, 2)  # one message per site and round
    both = [sum(found[rank][1]["parameters"] for rank in site) for site in ((0, 1), (2, 3))]
    assert both == [STEPS // H * message] * 2
    apart = (found[0][0]["w"] - found[2][0]["w"]).abs().max()
    assert apart > 1e-3  # one step after a round sites differ, their ranks do not
    assert torch.equal(found[0][0]["w"], found[1][0]["w"])


@pytest.mark.parametrize("codec", [None, Int8(block=8)], ids=repr)
def test_it_costs_what_was_forecast(codec: Codec | None) -> None:
    plan, link = plans.diloco(H, 0.7, 0.5, codec=codec, within=SITE), Link(mbit=0.01, ms=3)
    run = simulation(plan, link=link).run(STEPS).finish()
    told = forecast(plan, 4, SHAPES, STEPS, link, 0.1)
    assert told.bytes == run.bytes
    assert told.seconds == pytest.approx(max(w.clock.now for w in run.worlds if w.clock is not None))


@pytest.mark.slow
def test_a_codec_is_that_of_the_share_and_its_memory_resumes() -> None:
    plan = plans.diloco(H, 0.7, 0.5, codec=Int8(block=8), within=SITE)
    assert plan.syncs[1].codec == ErrorFeedback(Int8(block=8))
    whole = simulation(plan).run(2 * STEPS)
    first, second = simulation(plan).run(STEPS), simulation(plan)
    for old, new in zip(first.engines, second.engines, strict=True):
        for name in SHAPES:
            new.parameters[name].data.copy_(old.parameters[name].data)
        new.load_state_dict(old.state_dict())
    for optimizer, saved in zip(second.optimizers, first.optimizers, strict=True):
        optimizer.load_state_dict(saved.state_dict())
    second.run(STEPS)
    assert torch.equal(whole.stacked("w"), second.stacked("w"))
    memory = second.engines[0].runners[0].lanes[0].channel.tensors()
    assert memory["memory.residual"].numel() == 19
    assert memory["memory.residual"].abs().max() > 0


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="network namespaces are Linux's")
def test_a_slow_link_carries_each_message_once(tmp_path: Path) -> None:
    """Counted by the network device between two sites of two processes."""
    size, rounds = 250_000, 3

    def job(rank: int) -> list[int]:
        move(sites[rank // SITE], tmp_path / "store", rank, 4)
        replica = {"x": torch.randn(size, requires_grad=True)}
        engine = Engine(plans.diloco(2, 0.7, 0.5, within=SITE), replica, ProcessGroupWorld())
        dist.barrier()
        before = bytes_sent()
        for _ in range(2 * rounds):
            engine.run(engine.before_step())
            replica["x"].grad = torch.randn(size)
            engine.run(engine.on_gradients())
            engine.run(engine.after_step())
        dist.barrier()
        return [bytes_sent() - before, engine.world.ledger.entries["parameters"].bytes]

    with machines(2, "tbf rate 40mbit burst 64k latency 400ms") as sites:
        found = on_ranks(job, 4)
    for site in (found[:SITE], found[SITE:]):
        counted = sum(ledger for _, ledger in site)
        assert counted == rounds * 4 * size
        assert counted < max(device for device, _ in site) < 1.15 * counted  # and headers, and a few flags


@pytest.mark.slow
def test_a_trainer_resumes_exactly(tmp_path: Path) -> None:
    """Two sites of two real processes, from within a round."""

    def job(rank: int) -> Any:
        def run(steps: int, path: Path | None = None) -> Tensor:
            strategy = DiLoCoStrategy(H, 0.7, 0.5, codec=Int8(block=8), within=SITE)
            module, saver = (
                Regressor(optimizer=adam),
                ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=4, save_top_k=-1),
            )
            fitter = trainer(strategy, 4, max_steps=steps, max_epochs=-1, callbacks=[] if path else [saver])
            fitter.fit(module, regression(64), ckpt_path=path)
            return flat(module)

        whole = run(7)
        assert torch.equal(run(7, tmp_path / "step=4.ckpt"), whole)
        return whole

    first, *others = on_ranks(job, 4)
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.slow
def test_a_rank_that_fails_ends_both_sites() -> None:
    ended = run(fit(Troubled(crash, rank=1, step=5), plans.diloco(2, 0.7, 0.5, within=SITE), 4), 4)
    only_line(ended[1], "ZeroDivisionError: the data is bad")
    named = "from rank 1, which failed .* the data is bad"
    gone = r"from rank 0, which has ended \(its own output may say why\)"  # after waiting a while for the other site
    only_line(ended[0], rf"rank 0, step \d+, .* {named}.*")
    for rank in (2, 3):
        only_line(ended[rank], rf"rank {rank}, step \d+, .* ({named}|{gone}).*")


@pytest.mark.parametrize(
    ("make", "match"),
    [
        (lambda: plans.diloco(within=0), r"diloco\(within=0\): must be an integer of at least 1"),
        (lambda: plans.diloco(within=3).check(4), r"Sites\(size=3\): must divide the world size 4"),
    ],
)
def test_refused(make: Callable[[], Any], match: str) -> None:
    with pytest.raises(ValueError, match=match):
        make()
