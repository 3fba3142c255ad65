"""Rounds that do not wait for late ranks: what is used and what is kept add up to what was computed, and replicas stay equal."""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import Tensor

from lightning_dopt import (
    EF21,
    DiLoCoStrategy,
    Engine,
    ErrorFeedback,
    Every,
    Int8,
    Link,
    LocalSteps,
    LowRank,
    Plan,
    ProcessGroupWorld,
    Prox,
    ReplicaStrategy,
    Ring,
    Simulation,
    Sync,
    TopK,
    plans,
)
from lightning_dopt.comm import leave_out
from tests.support.clock import until
from tests.support.inside import first_lane, gradient_memory
from tests.support.problems import sgd
from tests.support.trainer_tools import Regressor, Trace, adam, flat, on_ranks, regression, trainer

N, LATE = 5, 2
TARGETS = torch.randn(N, 4, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
DDP = Plan([Sync(what="gradients")])


class Counting(torch.optim.SGD):
    """SGD that adds up the gradients that it gets, times the number of ranks that they come from."""

    def __init__(self, parameters: list[Tensor]) -> None:
        super().__init__(parameters, lr=0.1)
        self.used = torch.zeros_like(parameters[0])
        self.contributors: Callable[[], int] = lambda: N

    def step(self, closure: Any = None) -> None:
        grad = self.param_groups[0]["params"][0].grad
        if grad is not None:
            self.used += self.contributors() * grad
        super().step(closure)


class Run(Simulation):
    """Five ranks with least squares problems; the one in the middle is late in the given steps, by ``seconds``."""

    def __init__(self, plan: Plan, late: dict[int, float], leave_out: int = 1, **options: Any) -> None:
        self.late, self.computed = late, torch.zeros(4, 3, dtype=torch.float64)
        self.calls = [0] * N

        def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
            parameters["x"].grad = parameters["x"].detach() - TARGETS[rank]
            self.computed += parameters["x"].grad
            self.calls[rank] += 1

        start = torch.zeros(4, 3, dtype=torch.float64)
        super().__init__(
            plan, N, lambda r: {"x": start.clone()}, backward, Counting, Link(), 1.0, leave_out=leave_out, **options
        )
        for optimizer, world in zip(self.optimizers, self.worlds, strict=True):
            optimizer.contributors = lambda world=world: len(world.present)  # type: ignore[attr-defined]

    def run(self, steps: int) -> Run:
        for _ in range(steps):
            self.seconds[LATE] = self.late.get(self.engines[0].step + 1, 1.0)
            super().run(1)
            if self.engines[0].communicates(self.engines[0].step):
                assert all(torch.equal(row, self.stacked()[0]) for row in self.stacked())
        return self


# ---------------------------------------------------------------------- simulated ranks


@pytest.mark.slow
@pytest.mark.parametrize("codec", [None, TopK(0.4), LowRank(1)], ids=str)
def test_used_and_kept_gradients_are_all_that_were_computed(codec: Any) -> None:
    run = Run(Plan([Sync(what="gradients", codec=codec)]), {4: 5.0, 9: 2.0, 17: 3.0})
    kept_steps = 0
    for _ in range(20):
        run.run(1)
        kept = [engine.gradient_exchange.late.kept.get("x", torch.zeros(4, 3)) for engine in run.engines]
        residuals = [gradient_memory(e)["residual"].view(4, 3) for e in run.engines] if codec is not None else []
        used = run.optimizers[0].used  # type: ignore[attr-defined]
        torch.testing.assert_close(used + sum(kept) + sum(residuals), run.computed, rtol=0, atol=1e-12)
        kept_steps += any(bool(k.any()) for k in kept)
    assert kept_steps == run.worlds[LATE].leave_out.missed > 5  # type: ignore[union-attr]
    assert run.calls == [20, 20, 20 - kept_steps, 20, 20]


def test_used_and_kept_changes_are_all_that_were_made() -> None:
    """With an outer optimizer that takes the mean change, anchors move by the changes of all ranks."""
    plan = plans.diloco(4, outer_lr=1.0, outer_momentum=0.0, nesterov=False)
    run = Run(plan, {6: 6.0, 7: 3.0, 22: 9.0})
    moved = torch.zeros(12, dtype=torch.float64)
    for _ in range(10):
        before = first_lane(run.engines[0]).anchor.clone()  # type: ignore[union-attr]
        run.run(4)
        anchor = first_lane(run.engines[0]).anchor
        assert anchor is not None
        missed = run.worlds[LATE].leave_out.absent  # type: ignore[union-attr]
        moved += (N - missed) * (before - anchor)
        late = first_lane(run.engines[LATE]).late
        kept = torch.zeros(12) if late is None else late
        torch.testing.assert_close(moved + kept, 0.1 * run.computed.view(-1), rtol=0, atol=1e-12)
    assert run.worlds[LATE].leave_out.missed >= 3  # type: ignore[union-attr]


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan", [DDP, plans.compressed_ddp(Int8()), plans.powersgd(1), plans.diloco(3, codec=Int8())], ids=str
)
def test_nobody_late_is_the_plain_plan_to_the_bit(plan: Plan) -> None:
    plain, leaving = Run(plan, {}, leave_out=0).run(12), Run(plan, {5: 1.2}).run(12)
    assert torch.equal(plain.stacked(), leaving.stacked())
    assert plain.bytes == leaving.bytes
    assert not torch.equal(Run(plan, {5: 4.0}).run(12).stacked(), plain.stacked())


@pytest.mark.slow
@pytest.mark.parametrize("plan", [DDP, plans.compressed_ddp(TopK(0.3)), plans.diloco(3)], ids=str)
@pytest.mark.parametrize("at", [5, 6, 8])
def test_a_run_resumes_exactly_with_what_is_late(plan: Plan, at: int) -> None:
    late = {5: 4.5}
    whole, first, second = Run(plan, late).run(20), Run(plan, late).run(at), Run(plan, late)
    for old, new in zip(first.engines, second.engines, strict=True):
        new.parameters["x"].data.copy_(old.parameters["x"])
        new.load_state_dict(old.state_dict())
    assert torch.equal(second.run(20 - at).stacked(), whole.stacked())


@pytest.mark.slow
def test_a_round_waits_once_for_a_late_rank() -> None:
    """Four ranks wait for a quarter of a round when the fifth begins to be late, and never again for the same step."""
    run = Run(DDP, {4: 5.0, 12: 1.2, 20: 3.0}).run(30)
    assert [world.clock.now for world in run.worlds] == pytest.approx([30 + 0.25 + 0.2 + 0.25] * N)  # type: ignore[union-attr]
    absolute = Run(DDP, {4: 5.0, 12: 1.2}, patience=0.1).run(30)
    assert absolute.worlds[0].clock.now == pytest.approx(30 + 0.2)  # type: ignore[union-attr]
    waiting = Run(DDP, {4: 5.0, 12: 1.2, 20: 3.0}, leave_out=0).run(30)
    assert waiting.worlds[0].clock.now == pytest.approx(30 + 4.0 + 0.2 + 2.0)  # type: ignore[union-attr]


@pytest.mark.slow
@pytest.mark.parametrize("plan", [DDP, plans.diloco(8)], ids=str)
def test_a_rank_that_is_always_slow_still_contributes(plan: Plan) -> None:
    """It takes twice the time for every step, and takes part in every third round at least."""
    steps = 96
    run = Run(plan, dict.fromkeys(range(1, steps + 1), 2.0)).run(steps)
    rounds = steps // (plan.syncs[0].when.period or 1)
    timing = run.worlds[LATE].leave_out
    assert timing is not None
    assert rounds / 3 <= rounds - timing.missed < rounds
    assert run.worlds[0].clock.now < 1.3 * steps  # type: ignore[union-attr]


def test_two_of_five_may_be_late() -> None:
    run = Run(DDP, {4: 9.0}, leave_out=2)
    run.run(4)
    run.seconds[0] = 9.0
    super(Run, run).run(1)
    run.seconds[0] = 1.0
    run.run(20)
    missed = [world.leave_out.missed for world in run.worlds]  # type: ignore[union-attr]
    assert missed[1] == missed[3] == missed[4] == 0
    assert min(missed[0], missed[LATE]) > 5


# ---------------------------------------------------------------------- refusals


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda: Run(DDP, {}, leave_out=3), r"leave_out=3\): must be less than half of the 5 ranks"),
        (lambda: ReplicaStrategy(plan=DDP, leave_out=-1), r"leave_out=-1\): must be an integer of at least 0"),
        (lambda: trainer(ReplicaStrategy(plan=DDP, leave_out=1), 2), r"must be less than half of the 2 ranks"),
        (lambda: trainer(ReplicaStrategy(Sync(topology=Ring()), leave_out=1), 5), r"with leave_out=1 use Complete\(\)"),
        (lambda: Run(plans.local_sgd(4), {}), r"signal='value'\): only gradients and changes can be added later"),
        (lambda: Run(plans.streaming_diloco(8), {}), r"leave_out=1: needs a plan with one sync"),
        (
            lambda: Run(Plan([Sync(what="gradients", codec=EF21(TopK(0.1)))]), {}),
            r"EF21.*leave_out=1\): needs the messages",
        ),
        (lambda: Run(Plan(DDP.syncs, [Prox(0.1)]), {}), r"Prox.* counts every step"),
        (lambda: ReplicaStrategy(plan=DDP, leave_out=1, on_lost_peer="continue"), "rounds need all ranks alive"),
        (lambda: ReplicaStrategy(plan=DDP, leave_out=1, pace=LocalSteps(4)), "use one of them"),
        (
            lambda: Simulation(DDP, 3, dict, lambda *_: None, sgd(0.1), leave_out=1),
            r"needs virtual time; set link=Link",
        ),  # type: ignore[arg-type]
    ],
)
def test_what_cannot_work_is_refused_in_one_line(make: Callable[[], object], said: str) -> None:
    with pytest.raises(ValueError, match=said) as caught:
        make()
    assert "\n" not in str(caught.value)


# ---------------------------------------------------------------------- real processes


@pytest.mark.slow
def test_real_ranks_do_what_simulated_ones_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """One of three waits in step 4 until the others have taken all others; then it takes them, too."""
    monkeypatch.setattr(leave_out, "PART", 32)  # two ranks sum a part each
    done = multiprocessing.get_context("fork").Event()
    listed = [DDP, plans.compressed_ddp(Int8()), plans.powersgd(1), plans.diloco(2, codec=ErrorFeedback(TopK(0.5)))]
    steps = 12

    def train(rank: int, plan: Plan) -> tuple[Tensor, int, int]:
        world = ProcessGroupWorld(leave_out=1, patience=60.0)
        x = torch.zeros(4, 3, dtype=torch.float64, requires_grad=True)
        engine, optimizer = Engine(plan, {"x": x}, world), torch.optim.SGD([x], lr=0.1)
        assert world.leave_out is not None
        for step in range(1, steps + 1):
            if step == 4:
                world.leave_out.patience = 0.0
            engine.run(engine.before_step())
            if not engine.is_late:
                x.grad = x.detach() - TARGETS[rank]
            if step == 4 and rank == 1:
                assert done.wait(30)
            engine.run(engine.on_gradients())
            optimizer.step()
            optimizer.zero_grad()
            engine.run(engine.after_step())
            if step == steps and rank == 0:
                done.set()
        nbytes = world.ledger.bytes
        engine.run(engine.consensus())  # all have come
        done.clear()
        return x.detach().clone(), world.leave_out.missed, nbytes

    found = on_ranks(lambda rank: [train(rank, plan) for plan in listed], 3)
    for k, plan in enumerate(listed):
        expected = Simulation(
            plan,
            3,
            lambda rank: {"x": torch.zeros(4, 3, dtype=torch.float64)},
            lambda rank, parameters, step: setattr(parameters["x"], "grad", parameters["x"].detach() - TARGETS[rank]),
            sgd(0.1),
            Link(),
            1.0,
            leave_out=1,
        )
        expected.run(3)
        expected.seconds[1] = 1000.0
        expected.run(steps - 3)
        for rank in range(3):
            assert torch.equal(found[rank][k][0], found[0][k][0])
            torch.testing.assert_close(found[rank][k][0], expected.stacked()[0], rtol=0, atol=1e-7)
            assert found[rank][k][2] == expected.bytes[rank]
        assert [found[rank][k][1] for rank in range(3)] == [0, 9 if plan.syncs[0].when == Every(1) else 5, 0]


class Waits(Regressor):
    """Rank 1 waits in the forward pass of step 6 until the others have ended step 7 without it, and these wait for it in step 8."""

    def __init__(self, rank: int, others: Any = None) -> None:
        super().__init__(optimizer=adam)
        self.rank, self.others, self.calls = rank, others, 0

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self.others is not None and self.trainer.global_step == 7 and self.rank != 1:
            rounds = self.trainer.strategy.world._contributors
            until(lambda: rounds._store.add(f"{rounds._name}/{rounds.rounds}/come", 0))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.calls += 1
        if self.others is not None and self.trainer.global_step == 5:
            self.trainer.strategy.world.leave_out.patience = 0.0  # type: ignore[attr-defined]
            assert self.rank != 1 or self.others.wait(30)
        return super().training_step(batch, batch_idx)

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        if self.others is not None and self.trainer.global_step == 6:
            self.trainer.strategy.world.leave_out.patience = 60.0  # type: ignore[attr-defined]
            if self.rank == 0:
                self.others.set()


@pytest.mark.slow
def test_with_a_trainer_beside_ddp(tmp_path: Path) -> None:
    """Equal to DDP with no rank late. With a late rank replicas stay equal, and a run resumes exactly with its late gradient."""
    forked = multiprocessing.get_context("fork")
    events = (forked.Event(),)

    def fit(rank: int, strategy: Any, others: Any = (), ckpt: Path | None = None) -> tuple[Tensor, int, Any]:
        trace, module = Trace(), Waits(rank, *others)
        save = ModelCheckpoint(tmp_path, "seven", every_n_train_steps=7, save_top_k=-1)
        calls = [trace, save] if others else [trace]
        trainer(strategy, 3, max_steps=12, callbacks=calls).fit(module, regression(96), ckpt_path=ckpt)
        return trace.stacked(), module.calls, strategy

    def job(rank: int) -> dict[str, Any]:
        leaving = partial(ReplicaStrategy, Sync(what="gradients"), leave_out=1, patience=60.0)
        found = {"ddp": fit(rank, "ddp")[0], "plain": fit(rank, ReplicaStrategy(Sync(what="gradients")))[0]}
        found["no rank late"] = fit(rank, leaving())[0]
        found["late"], calls, strategy = fit(rank, leaving(), events)
        found["resumed"], more, _ = fit(rank, leaving(), (), tmp_path / "seven.ckpt")
        return found | {"calls": (calls, more), "missed": strategy.world.leave_out.missed}

    found = on_ranks(job, 3)
    for one in found:
        torch.testing.assert_close(one["plain"], one["ddp"], rtol=0, atol=1e-6)
        assert torch.equal(one["plain"], one["no rank late"])
        assert torch.equal(one["late"], found[0]["late"])
        assert torch.equal(one["resumed"], one["late"][7:])
    assert [one["missed"] for one in found] == [0, 2, 0]
    assert [one["calls"] for one in found] == [(12, 5), (10, 4), (12, 5)]


@pytest.mark.slow
def test_a_preempted_run_is_saved_at_one_step_and_resumed_exactly(tmp_path: Path) -> None:
    """Only one rank gets SIGTERM. Then all save after the next sync, as with DDP."""

    class Ended(Callback):
        def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
            if (trainer.global_rank, trainer.global_step) == (1, 5):
                os.kill(os.getpid(), signal.SIGTERM)

    def fit(strategy: Any, callbacks: list[Callback], ckpt: Path | None = None) -> Tensor:
        module = Regressor(optimizer=adam)
        made = trainer(strategy, 3, max_steps=12, callbacks=callbacks)
        with pytest.raises(SIGTERMException) if callbacks else nullcontext():
            made.fit(module, regression(96, shuffle=True), ckpt_path=ckpt)
        return flat(module)

    def job(rank: int) -> tuple[Tensor, Tensor]:
        make = partial(DiLoCoStrategy, 3, leave_out=1, patience=60.0)
        whole = fit(make(), [])
        fit(make(), [Ended(), OnExceptionCheckpoint(tmp_path)])
        return whole, fit(make(), [], tmp_path / "on_exception.ckpt")

    for whole, resumed in on_ranks(job, 3):
        assert torch.equal(whole, resumed)
