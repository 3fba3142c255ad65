"""After a resume with another number of ranks, step schedules are at the share of the run that is done."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.optim import lr_scheduler

import lightning_dopt as dopt
from lightning_dopt.errors import RefusalError
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow
BATCHES, EPOCHS = 24, 3
"""Of one rank alone."""


def falling(optimizer: Any, steps: int) -> Any:
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)


def linear(optimizer: Any, steps: int) -> Any:
    return lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)


def custom(optimizer: Any, steps: int) -> Any:
    class Falling(lr_scheduler.LRScheduler):
        def get_lr(self) -> list[float]:
            return [rate * (1 - self.last_epoch / steps) for rate in self.base_lrs]

    return Falling(optimizer)


class Counting:
    """A function that takes the step from the number of its calls."""

    def __init__(self, steps: int) -> None:
        self.steps = steps
        self.calls = -1

    def __call__(self, _: int) -> float:
        self.calls += 1
        return 1 - self.calls / self.steps


class WithHelper(lr_scheduler.LRScheduler):
    def __init__(self, optimizer: Any, steps: int) -> None:
        self.steps = steps
        super().__init__(optimizer)

    def factor(self) -> float:
        return 1 - self.last_epoch / self.steps

    def get_lr(self) -> list[float]:
        return [rate * self.factor() for rate in self.base_lrs]


def by_epochs(optimizer: Any, _: int) -> Any:
    """Shows no length, but a number that is half of one."""
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - 2.0 * step / BATCHES / EPOCHS / 2.0)


SCHEDULERS = {
    "hidden fixed length": by_epochs,
    "fixed class": lambda optimizer, _: WithHelper(optimizer, BATCHES * EPOCHS),
    "warm-up": lambda optimizer, _: lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step + 1)),
    "restored length": linear,
    "new function": falling,
    "fixed function": lambda optimizer, _: falling(optimizer, BATCHES * EPOCHS),
    "one cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 0.1, steps),
    "custom class": custom,
    "counting function": lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, Counting(steps)),
    "both": lambda optimizer, steps: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LambdaLR(optimizer, lambda _: 1.0), linear(optimizer, steps - 1)], [1]
    ),
}


class Scheduled(Regressor):
    """Notes the share of the run that is done, and the learning rate, after each step."""

    def __init__(self, kind: str, is_manual: bool) -> None:
        super().__init__()
        self.kind = kind
        self.automatic_optimization = not is_manual
        self.rates: list[tuple[float, float]] = []

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        steps = self.trainer.estimated_stepping_batches
        schedulers = [SCHEDULERS[kind](optimizer, steps) for kind in self.kind.split(", ")]
        return [optimizer], [{"scheduler": scheduler, "interval": "step"} for scheduler in schedulers]

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = self.loss(batch)
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
            self.lr_schedulers().step()
        return loss

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        if (batch_idx + 1) % self.trainer.accumulate_grad_batches == 0:
            done = (self.current_epoch + (batch_idx + 1) / self.trainer.num_training_batches) / EPOCHS
            self.rates.append((done, self.trainer.optimizers[0].param_groups[0]["lr"]))


class SaveAt(Callback):
    """Saves when so many epochs are done."""

    def __init__(self, epochs: float, path: Path) -> None:
        self.epochs = epochs
        self.path = path

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if math.isclose(trainer.current_epoch + (batch_idx + 1) / trainer.num_training_batches, self.epochs):
            trainer.save_checkpoint(self.path)


def rates_of(
    kind: str,
    starts: list[tuple[int, float]],
    folder: Path,
    is_manual: bool = False,
    strategy: Any = None,
    **options: Any,
) -> list[list[tuple[float, float]]]:
    """Each start has some ranks, and resumes from what the one before has saved after some epochs."""
    rates = []
    for number, (ranks, epochs) in enumerate(starts):

        def job(rank: int, number: int = number, ranks: int = ranks, epochs: float = epochs) -> Any:
            module = Scheduled(kind, is_manual)
            saver = SaveAt(epochs, folder / f"{number}.ckpt")
            made = strategy() if strategy else dopt.DiLoCoStrategy(4)
            fitter = trainer(made, ranks, max_epochs=EPOCHS, callbacks=[saver], limit_val_batches=0, **options)
            fitter.fit(module, regression(4 * BATCHES), ckpt_path=folder / f"{number - 1}.ckpt" if number else None)
            return module.rates

        rates.append(on_ranks(job, ranks)[0])
    return rates


def assert_follows(rates: list[tuple[float, float]], steps: int = BATCHES * EPOCHS) -> None:
    """The rate falls from 0.1 to 0 in whole steps of a schedule of so many."""
    assert rates[-1][0] == 1
    for done, rate in rates:
        assert -1e-9 <= rate / 0.1 - (1 - done) < 1 / steps - 1e-9


@pytest.mark.parametrize("kind", ["restored length", "new function", "fixed function", "counting function"])
def test_there_and_back(kind: str, tmp_path: Path) -> None:
    starts = [(1, 0.75), (2, 1.0), (2, 1.5), (1, 2.25), (3, 0)]
    for (_, saved_at), rates in zip(starts, rates_of(kind, starts, tmp_path)[1:], strict=False):
        assert saved_at < rates[0][0] * EPOCHS <= saved_at + 3 / BATCHES + 1e-9
        assert_follows(rates)


@pytest.mark.parametrize("kind", ["restored length", "new function"])
def test_with_accumulation(kind: str, tmp_path: Path) -> None:
    _, rates = rates_of(kind, [(2, 0.5), (1, 0)], tmp_path, accumulate_grad_batches=2)
    assert len(rates) == 30
    assert_follows(rates, 18)


@pytest.mark.parametrize("is_manual", [False, True])
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
def test_one_cycle_ends_with_the_run(before: int, after: int, is_manual: bool, tmp_path: Path) -> None:
    whole, resumed = rates_of("one cycle", [(before, 0.25), (after, 0)], tmp_path, is_manual)
    common = [(done, rate) for done, rate in resumed[2:] if done in dict(whole)]
    assert len(common) > 25
    assert common == [(done, dict(whole)[done]) for done, _ in common]
    assert resumed[-1] == whole[-1]


@SHARDS
@pytest.mark.parametrize("kind", ["restored length", "new function"])
def test_with_shards(kind: str, tmp_path: Path) -> None:
    assert_follows(rates_of(kind, [(2, 0.5), (3, 0)], tmp_path, strategy=dopt.ShardedStrategy)[1], 36)


def test_a_run_that_ends_by_its_steps_moves_once_in_each(tmp_path: Path) -> None:
    whole, resumed = rates_of("restored length", [(1, 0.25), (2, 0)], tmp_path, max_steps=20)
    assert [rate for _, rate in resumed] == [rate for _, rate in whole[6:]]


@pytest.mark.parametrize("after_validation", [False, True])
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
def test_from_the_end_of_an_epoch(before: int, after: int, after_validation: bool, tmp_path: Path) -> None:
    def job(ranks: int, path: Path | None) -> Any:
        module = Scheduled("new function", is_manual=False)
        saver = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, save_on_train_epoch_end=not after_validation)
        fitter = trainer(dopt.DiLoCoStrategy(4), ranks, max_epochs=EPOCHS, callbacks=[saver])
        fitter.fit(module, regression(4 * BATCHES), regression(8), ckpt_path=path)
        return module.rates

    on_ranks(lambda rank: job(before, None), before)
    rates = on_ranks(lambda rank: job(after, tmp_path / "epoch=0.ckpt"), after)[0]
    assert len(rates) == (EPOCHS - 1) * BATCHES // after
    assert_follows(rates)


@pytest.mark.parametrize(("before", "after", "is_manual"), [(1, 2, False), (2, 1, False), (2, 1, True)])
def test_a_custom_class_takes_the_length_of_the_new_start(
    before: int, after: int, is_manual: bool, tmp_path: Path
) -> None:
    _, rates = rates_of("custom class", [(before, 0.5), (after, 0)], tmp_path, is_manual)
    assert_follows(rates, BATCHES * EPOCHS // after)


def test_a_function_beside_a_scheduler_of_torch_follows_the_run(tmp_path: Path) -> None:
    _, rates = rates_of("both", [(1, 0.5), (2, 0)], tmp_path)
    assert [rate for _, rate in rates] == pytest.approx([0.1 * (1 - done) * 72 / 71 for done, _ in rates], abs=1e-9)


def test_schedules_of_two_lengths_are_refused(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=f"{RefusalError.__name__}: .*resume with 1 rank"):
        rates_of("fixed function, new function", [(1, 0.5), (2, 0)], tmp_path)


@pytest.mark.parametrize("kind", ["hidden fixed length", "fixed class"])
def test_a_schedule_that_is_built_as_before_keeps_its_length(kind: str, tmp_path: Path) -> None:
    assert_follows(rates_of(kind, [(1, 0.5), (2, 0)], tmp_path)[1])


def test_a_warm_up_beside_a_fixed_length_is_not_refused(tmp_path: Path) -> None:
    whole, resumed = rates_of("warm-up, one cycle", [(2, 0.5), (1, 0)], tmp_path)
    assert resumed[-1] == whole[-1]
