"""The package calls the user's code no more often than Lightning does under DDP."""

from collections import Counter

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, Dataset

from tests.support.trainer_tools import on_ranks, trainer

pytestmark = pytest.mark.slow
CALLS = Counter()


def counted(name, function=lambda *_: None):
    def counting(*arguments):
        CALLS[name] += 1
        return function(*arguments)

    return counting


class Rows(Dataset):
    __getitem__ = counted("sample", lambda _, index: torch.full((4,), index / 32))

    def __len__(self):
        return 32


class Saves(Callback):
    state_dict = counted("callback's state", lambda _: {"any": 1})
    load_state_dict = counted("callback's load")


class Model(LightningModule):
    forward = counted("forward", lambda self, batch: self.net(batch).square().mean())
    on_save_checkpoint = counted("on_save_checkpoint")
    on_load_checkpoint = counted("on_load_checkpoint")
    train_dataloader = counted("train_dataloader", lambda _: DataLoader(Rows(), 4, shuffle=True))
    val_dataloader = counted("val_dataloader", lambda _: DataLoader(Rows(), 8))

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 4)

    def training_step(self, batch):
        return self(batch)

    def validation_step(self, batch):
        self(batch)

    def configure_optimizers(self):
        CALLS["configure_optimizers"] += 1
        optimizer = torch.optim.Adam(self.parameters())
        optimizer.register_step_post_hook(counted("step hook"))
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, counted("schedule", lambda _: 1.0))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def test_in_a_fit_with_checkpoints_and_a_resume(tmp_path):
    def calls(name):
        CALLS.clear()
        for epochs, path in ((2, None), (3, tmp_path / name / "epoch=1.ckpt")):
            saver = ModelCheckpoint(tmp_path / name, "{epoch}", save_top_k=-1)
            trainer(name, max_epochs=epochs, callbacks=[saver, Saves()]).fit(Model(), ckpt_path=path)
        return CALLS.copy()

    def job(_):
        ddp = calls("ddp")
        assert len(ddp) == 11
        return {name: dict(calls(name) - ddp) for name in ("slow_link", "fast_gossip", "adaptive_ddp")}

    for further in on_ranks(job, timeout=200):
        assert further == {name: {} for name in further}
