"""Runs on four machines, whose modules have a schedule, adapters, a high momentum, or a hook that drops a buffer."""

from functools import partial

import torch

import lightning_dopt as dopt
from tests.releases import servers
from tests.releases.archives import FROZEN
from tests.releases.families import Net
from tests.releases.fine_tunes import WithAdapters
from tests.releases.servers import with_trainer

FILES = {release: FROZEN / release / "own_parts.zip" for release in ("0.9.0", "0.10.0")}


class Scheduled(Net):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01, eps=1e-4)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / (steps + 1))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class HighMomentum(Net):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.001, momentum=0.99)


class DropsBuffer(Net):
    def __init__(self):
        super().__init__(adam=True)
        self.register_buffer("table", torch.arange(8.0))

    def on_save_checkpoint(self, checkpoint):
        del checkpoint["state_dict"]["table"]

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["table"] = self.table


def rounds():
    return dopt.SlowLinkStrategy(4)


RUNS = {
    "scheduled": partial(with_trainer, rounds, make=Scheduled),
    "adapters": partial(with_trainer, rounds, make=WithAdapters),
    "adapters_fast_gossip": partial(with_trainer, lambda: "fast_gossip", make=WithAdapters),
    "high_momentum": partial(with_trainer, rounds, make=HighMomentum),
    "high_momentum_fast_gossip": partial(with_trainer, lambda: "fast_gossip", make=HighMomentum),
    "dropped_buffer": partial(with_trainer, rounds, make=DropsBuffer),
}

train = partial(servers.train, layouts={2: {}, 1: RUNS})
files = partial(servers.files, train=train)
