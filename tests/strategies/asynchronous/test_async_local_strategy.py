"""The hub under a Trainer: against DiLoCo, with unequal speeds, through checkpoints, from YAML."""

from __future__ import annotations

import multiprocessing
import pickle
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import StrategyRegistry
from torch.utils.data import DataLoader, Subset

import lightning_dopt as dopt
from lightning_dopt import AsyncLocalStrategy, LocalSteps, plans
from lightning_dopt.outer import Nesterov
from lightning_dopt.strategies.asynchronous.runtime import (
    AsyncLocal,
    Count,
    HubRule,
    OnArrival,
    async_local,
    fedasync,
    real_time_hub,
)
from tests.support.clock import VirtualTime, until
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

WAIT = HubRule(Count(2, wait=True), outer=Nesterov(0.7, 0.9))


def fit(strategy: Any, steps: int, **options: Any) -> torch.Tensor:
    module = Regressor()
    trainer(strategy, max_steps=steps, **options).fit(module, regression(128))
    return flat(module)


@pytest.mark.slow
def test_waiting_for_all_is_the_diloco_strategy() -> None:
    def job(rank: int) -> tuple[torch.Tensor, torch.Tensor]:
        hub = fit(AsyncLocalStrategy(WAIT, LocalSteps(4)), 12)
        return hub, fit(dopt.ReplicaStrategy(plan=plans.diloco(4, 0.7, 0.9)), 12)

    (hub_0, diloco_0), (hub_1, diloco_1) = on_ranks(job)
    assert torch.equal(hub_0, hub_1)
    torch.testing.assert_close(hub_0, diloco_0, rtol=1e-5, atol=1e-6)
    assert torch.equal(diloco_0, diloco_1)


class Paced(Regressor):
    """A step of rank 0 takes 3 ms. One of rank 1 takes 60 ms and, but for the first, ends after 20 more steps of rank 0.

    So if rank 0 waited for rank 1, both would wait for ever.
    """

    def __init__(self, clock: VirtualTime, fast_steps: Any) -> None:
        super().__init__()
        self.clock, self.fast_steps, self.calls = clock, fast_steps, 0

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        if self.global_rank == 0:
            self.fast_steps.value += 1
        else:
            until(lambda: self.fast_steps.value >= 20 * self.calls)
        self.calls += 1
        self.clock.sleep((0.003, 0.06)[self.global_rank])
        return super().training_step(batch, batch_idx)

    def on_train_batch_end(self, *_: Any) -> None:
        if self.global_rank == 0 and self.trainer.strategy.exchange.done:
            self.fast_steps.value = 10**6


@pytest.mark.slow
def test_training_ends_with_the_sum_of_all_steps_and_no_rank_waits_for_a_slow_one() -> None:
    fast_steps = multiprocessing.RawValue("i")

    def job(rank: int) -> tuple[int, torch.Tensor, int]:
        async_local.time = real_time_hub.time = clock = VirtualTime()
        module = Paced(clock, fast_steps)
        strategy = AsyncLocalStrategy(
            local_steps=LocalSteps(8, dynamic=True), total_steps=160, codec=dopt.ErrorFeedback(dopt.Int8())
        )
        fitter = trainer(strategy, max_epochs=-1, max_steps=-1)
        data = regression(2048, seed=3)  # a target that so small a model can learn
        fitter.fit(module, data, DataLoader(Subset(data.dataset, range(64)), 32))  # ranks synchronize to validate
        assert fitter.callback_metrics["val_loss"] < 0.2  # 0.58 before training
        return module.calls, flat(module), fitter.global_step

    (fast, weights, steps), (slow, other, _) = on_ranks(job)
    assert fast == steps
    assert 160 <= fast + slow <= 160 + 2 * 8
    assert slow < fast / 2
    assert torch.equal(weights, other)


@pytest.mark.slow
def test_resume_equals_the_run_that_was_saved(tmp_path: Path) -> None:
    """Ranks come together for the checkpoint: the uninterrupted run pauses there, too."""

    def run(steps: int, resume: str | None = None) -> torch.Tensor:
        module = Regressor(optimizer=lambda p: torch.optim.AdamW(p, lr=0.02))
        save = [ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=6, save_top_k=-1)] if resume is None else []
        strategy = AsyncLocalStrategy(WAIT, LocalSteps(4), dopt.ErrorFeedback(dopt.TopK(0.5)))
        trainer(strategy, max_steps=steps, callbacks=save).fit(module, regression(128), ckpt_path=resume)
        return flat(module)

    def job(rank: int) -> bool:
        return torch.equal(run(12), run(12, f"{tmp_path}/step=6.ckpt"))

    assert on_ranks(job) == [True, True]


@pytest.mark.slow
def test_the_inner_state_can_be_forgotten() -> None:
    def job(rank: int) -> list[int]:
        seen: list[int] = []

        class Watched(Regressor):
            def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
                seen.append(len(self.optimizers().optimizer.state))  # type: ignore[union-attr]

        module = Watched(optimizer=lambda p: torch.optim.AdamW(p, lr=0.02))
        strategy = AsyncLocalStrategy(WAIT, LocalSteps(2), inner_state="reset")
        trainer(strategy, max_steps=5).fit(module, regression(128))
        return seen

    assert on_ranks(job)[0] == [0, 4, 0, 4, 0]


def test_names_and_pickles() -> None:
    assert {"async_local", "async_local_notebook"} <= set(StrategyRegistry.available_strategies())
    strategy = pickle.loads(pickle.dumps(AsyncLocalStrategy(fedasync(), LocalSteps(5), total_steps=7)))
    assert (strategy.rule, strategy.local_steps, strategy.total_steps) == (fedasync(), LocalSteps(5), 7)
    assert isinstance(trainer("async_local").strategy, AsyncLocalStrategy)
    assert AsyncLocalStrategy(local_steps=7).local_steps == LocalSteps(7, dynamic=True)


@pytest.mark.slow
def test_on_one_rank_it_is_the_outer_optimizer_alone() -> None:
    def job(rank: int) -> tuple[torch.Tensor, torch.Tensor]:
        rule = HubRule(OnArrival(), outer=Nesterov(0.7, 0.9))
        hub = fit(AsyncLocalStrategy(rule, LocalSteps(4)), 8, devices=1)
        return hub, fit(dopt.ReplicaStrategy(plan=plans.diloco(4, 0.7, 0.9)), 8, devices=1)

    hub, diloco = on_ranks(job, 1)[0]
    torch.testing.assert_close(hub, diloco, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"total_steps": -1}, r"^AsyncLocalStrategy\(total_steps=-1\)"),
        ({"local_steps": 0}, r"^AsyncLocalStrategy\(local_steps=0\): must be an integer of at least 1"),
        ({"inner_state": "lost"}, r"^AsyncLocalStrategy\(inner_state='lost'\)"),
        ({"codec": dopt.EF21(dopt.TopK(0.1))}, r"^AsyncLocalStrategy\(codec=EF21\(.*must be a compressor"),
        ({"codec": dopt.Int8(), "rule": fedasync()}, r"^AsyncLocalStrategy\(codec=Int8\(.*compresses changes"),
        ({"local_steps": LocalSteps(4, True, [1.0, 2.0])}, r"must be 4 numbers, one per worker$"),
    ],
)
def test_refusals(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        trainer(AsyncLocalStrategy(**options), devices=4)


@pytest.mark.slow
def test_the_exchange_is_there_during_a_fit_only() -> None:
    def job(rank: int) -> tuple[bool, bool]:
        strategy = AsyncLocalStrategy(WAIT, LocalSteps(2))
        found: list[bool] = []

        class Look(Regressor):
            def on_train_batch_end(self, *_: Any) -> None:
                found.append(isinstance(strategy.exchange, AsyncLocal))

        trainer(strategy, max_steps=2).fit(Look(), regression())
        return all(found), strategy.exchange is None

    assert on_ranks(job) == [(True, True)] * 2
