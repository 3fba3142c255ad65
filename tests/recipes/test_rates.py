"""The default learning rate of the recipes is that of DDP under every strategy."""

from __future__ import annotations

import pytest

from lightning_dopt import Link, PlannedStrategy, SiteStrategy
from tests.support.tiny_lm import finetune, save_chats, save_model
from tests.support.trainer_tools import on_ranks

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


def test_the_default_rate_of_adapters_stays_if_the_planner_takes_slow_link(tmp_path):
    pytest.importorskip("peft")
    model, chats = save_model(tmp_path), save_chats(tmp_path / "chats.jsonl", range(20))

    def rate(link, lr, lora=2):
        strategy = PlannedStrategy(steps=1000, step_seconds=1.0, link=link, pretrained=True)
        made = finetune(
            model, chats, strategy, 2, {"lr": lr, "lora": lora}, max_steps=1, max_epochs=-1, limit_val_batches=0
        ).trainer
        (config,) = made.lr_scheduler_configs
        return strategy.method, config.scheduler.base_lrs[0] * config.scheduler.lr_lambdas[0](0)

    def job(rank):
        return [rate(Link(), None), rate(Link(0.1, 100), None), rate(Link(0.1, 100), 1e-4), rate(Link(1, 100), None, 0)]

    assert on_ranks(job)[0] == [("ddp", 1e-3), ("slow_link", 1e-3), ("slow_link", 1e-4), ("slow_link", 1e-4)]


@pytest.mark.parametrize(("lora", "lr"), [(0, 1e-4), (2, 1e-3)])
def test_sites_have_the_default_rates(lora, lr, tmp_path):
    pytest.importorskip("peft")
    model, chats = save_model(tmp_path), save_chats(tmp_path / "chats.jsonl", range(20))
    options = {"max_steps": 1, "max_epochs": -1, "limit_val_batches": 0}
    made = finetune(model, chats, SiteStrategy(tmp_path / "run"), 1, {"lr": None, "lora": lora}, **options).trainer
    assert made.optimizers[0].defaults["lr"] == lr
