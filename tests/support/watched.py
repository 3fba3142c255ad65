"""A small job of ``dopt fit`` on several machines, each in a folder of its own, for tests of what shows a run."""

import json
import os
import re
import sys
import time
from pathlib import Path

import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from tests.support.forked import Forked, run
from tests.support.ports import free_port

DOPT = [sys.executable, "-m", "lightning_dopt.cli"]
FIT = (
    f"fit --model {__name__}.Task --seed_everything 0 --trainer.accelerator cpu --trainer.devices 1 "
    "--trainer.strategy slow_link --trainer.logger CSVLogger --trainer.logger.save_dir runs --trainer.log_every_n_steps 2"
)
RESUMES = (
    "--ckpt_path last --trainer.callbacks ModelCheckpoint --trainer.callbacks.dirpath saved "
    "--trainer.callbacks.save_last true"
)
BATCH, STEPS_PER_EPOCH = 4, 16


class Task(LightningModule):
    """Learns the identity with four matrices, and validates before training as the recipes do."""

    def __init__(self, width: int = 16, pause: float = 0.0, machines: int = 1):
        super().__init__()
        self.save_hyperparameters()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(width, width, bias=False) for _ in range(4))
        self.data = torch.randn(BATCH * STEPS_PER_EPOCH, width, generator=torch.Generator().manual_seed(0))

    def loss(self, batch):
        return (sum(layer(batch) for layer in self.layers) - batch).square().mean()

    def on_train_start(self):
        if not self.global_step:
            untrained = {"val/loss": self.loss(self.data).detach(), "val/acc": torch.tensor(0.25)}
            self.trainer.callback_metrics.update(untrained)
            for logger in self.loggers:
                logger.log_metrics({name: float(value) for name, value in untrained.items()}, step=0)

    def training_step(self, batch, batch_idx):
        if self.hparams.machines > 1:  # otherwise the first one could finish alone
            Path("trains").touch()
            until(lambda: len(list(Path("..").glob("*/trains"))) >= self.hparams.machines)
        time.sleep(self.hparams.pause)
        loss = self.loss(batch)
        self.log("train/loss", loss)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log_dict({"val/loss": self.loss(batch), "val/acc": 0.75}, sync_dist=True)

    def train_dataloader(self):
        return DataLoader(self.data, BATCH, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.data, len(self.data))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


def until(condition):
    deadline = time.monotonic() + 200
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def page_address(said):
    """Return the address of the page from the output of ``dopt watch`` without a terminal."""
    file = Path(re.search(r"the address in (.*) in a browser", said)[1])
    assert not file.stat().st_mode & 0o077
    return file.read_text().strip().replace("localhost", "127.0.0.1")


class Programs:
    """Starts commands of ``dopt``, and kills those that are left at the end of its block."""

    def __init__(self, root):
        self.root = root
        self.started = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for program in self.started.values():
            program.kill()
            program.wait()

    def start(self, name, words, **variables):
        folder = self.root / name
        folder.mkdir(exist_ok=True)
        with open(folder / "said", "w") as out:
            self.started[name] = Forked([*DOPT, *words.split()], os.environ | variables, folder, out, out)
        return self.started[name]

    def said(self, name):
        return (self.root / name / "said").read_text()

    def finish(self, name):
        assert self.started[name].wait() == 0, self.said(name)
        return self.said(name)

    def host(self, name):
        """Serve a run in ``server/dopt_run``, as the machine with this name."""
        self.port = free_port()
        self.start("server", f"host --bind 127.0.0.1 --port {self.port} --name {name}")
        until(lambda: "dopt join" in self.said("server"))
        self.invitation = (self.root / "server/dopt_run/invitation").read_text().strip()

    def train(self, name, options, address=None):
        """Train with the variables that ``dopt host`` and ``dopt join`` give their command."""
        return self.start(
            name,
            f"{FIT} {options}",
            DOPT_STORE=f"dopt://{address or f'127.0.0.1:{self.port}'}",
            DOPT_INVITATION=self.invitation,
            DOPT_SITE=name,
            DOPT_DIR=str(self.root / name),
        )

    def dopt(self, words):
        return run([*DOPT, *words.split()], self.root)

    def status(self, place):
        return json.loads(self.dopt(f"status {place} --json"))
