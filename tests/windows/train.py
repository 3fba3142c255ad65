"""The script of a hosted machine, which files in its folder steer. Its argument is the number of loader workers."""

import os
import sys
import time
from pathlib import Path

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 8))

    def training_step(self, batch, index):
        time.sleep(0.05)
        return (self.net(batch) - batch).square().mean()

    def on_train_batch_start(self, *_):
        with open("steps", "a") as file:
            print(self.global_step, os.getpid(), torch.distributed.get_backend(), file=file)

    def on_train_batch_end(self, *_):
        if Path("crash").exists() and Path("dopt_run/restart/checkpoint/about.json").exists():
            Path("crash").unlink()
            os._exit(9)
        # Let the test act before the run is over.
        if Path("hold").exists():
            time.sleep(0.7)
        # Another machine may take any time to start.
        while Path("pause").exists():
            time.sleep(0.1)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-2)


if __name__ == "__main__":
    seed_everything(0)
    model = Model()
    workers = {"num_workers": int(sys.argv[1]), "persistent_workers": sys.argv[1] != "0"}
    loader = torch.utils.data.DataLoader(torch.randn(256, 8), batch_size=8, shuffle=True, **workers)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    Trainer(accelerator="cpu", strategy="slow_link", max_steps=200, **quiet).fit(model, loader)
    torch.save(model.state_dict(), "weights.pt")
