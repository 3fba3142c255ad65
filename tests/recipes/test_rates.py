"""The default learning rate of the recipes is that of DDP under every strategy."""

from __future__ import annotations

import pytest

from lightning_dopt import SiteStrategy
from tests.support.tiny_lm import finetune, save_chats, save_model

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize(("lora", "lr"), [(0, 1e-4), (2, 1e-3)])
def test_sites_have_the_default_rates(lora, lr, tmp_path):
    pytest.importorskip("peft")
    model, chats = save_model(tmp_path), save_chats(tmp_path / "chats.jsonl", range(20))
    options = {"max_steps": 1, "max_epochs": -1, "limit_val_batches": 0}
    made = finetune(model, chats, SiteStrategy(tmp_path / "run"), 1, {"lr": None, "lora": lora}, **options).trainer
    assert made.optimizers[0].defaults["lr"] == lr
