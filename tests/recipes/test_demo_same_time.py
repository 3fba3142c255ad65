"""``make run`` gives one machine the time of two, with a complete schedule."""

import asyncio
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback

from recipes import demo_deadline, demo_same_time
from recipes.llm import ByteGPT
from tests.support.trainer_tools import trainer


class Rates(Callback):
    def __init__(self):
        self.used = []

    def on_before_optimizer_step(self, trainer, module, optimizer):
        self.used.append(optimizer.param_groups[0]["lr"])


def test_a_time_gives_the_schedule_of_the_steps_that_fit_into_it(monkeypatch):
    def fit(rates, *callbacks, steps):
        module = ByteGPT(n_layer=1, n_head=2, n_embd=16, context=4, warmup_steps=3)
        batches = torch.utils.data.DataLoader(torch.zeros(100, 5, dtype=torch.long))
        trainer("auto", 1, callbacks=[rates, *callbacks], max_steps=steps, limit_val_batches=0).fit(module, batches)
        return rates.used

    timed = Rates()
    monkeypatch.setattr(demo_deadline, "time", SimpleNamespace(monotonic=lambda: 7 + 0.5 * len(timed.used)))
    assert fit(timed, demo_deadline.Deadline(6.0), steps=100) == pytest.approx(fit(Rates(), steps=12))


@pytest.mark.slow
def test_all_three_train_and_one_machine_gets_at_least_the_time_of_two(tmp_path):
    found = asyncio.run(demo_same_time.compare(32, ["--model.n_layer=1", "--model.warmup_steps=4"], tmp_path))
    assert found["hosted"].steps == 32
    assert found["hosted"].sent > 0
    for name in ("plain", "outer"):
        assert found[name].seconds >= found["hosted"].seconds
    assert all(training.loss < 5 for training in found.values())  # guessing a byte gives 5.55
