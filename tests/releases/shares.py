"""Runs of 0.6.0 on several nodes: with shares, scaled tables and selected buffers, and on several rungs of the ladder."""

from functools import partial

import torch

import lightning_dopt as dopt
from tests.releases import servers
from tests.releases.archives import FROZEN
from tests.releases.families import Net
from tests.releases.servers import ADAM, ByHand, WithTables, with_trainer
from tests.releases.two_nodes import with_attach

FILE = FROZEN / "0.6.0" / "shares.zip"


class WithBuffers(Net):
    """Has a buffer that differs between the ranks, and a large one that does not."""

    def __init__(self):
        super().__init__(adam=True)
        self.register_buffer("center", torch.zeros(4))
        self.register_buffer("constant", torch.ones(300))

    def training_step(self, batch, batch_idx):
        self.center.lerp_(batch[0].mean(0), 0.2)
        return super().training_step((batch[0] - self.center, batch[1]), batch_idx)


def behind(kind, link, resume):
    """Train on a virtual clock, on which the choice of the rounds can be repeated."""
    strategy = kind(link=link, link_step_seconds=4.0)
    module = with_trainer(lambda: strategy, resume, ADAM, saved=21, steps=44)
    interval = strategy.engine.fitter.rung.interval
    assert interval > 2 if link is FAR else interval == 1
    return module


FAR = dopt.Link(mbit=100, ms=6000)
TWO_BY_TWO = {
    "compressed_ddp": partial(with_trainer, lambda: "compressed_ddp", make=WithBuffers),
    "slow_link": partial(with_trainer, lambda: "slow_link", make=WithBuffers),
    "pooled_bf16": partial(with_trainer, lambda: "pooled", make=ADAM, precision="bf16-true"),
    "tables_gossip": partial(with_trainer, lambda: "gossip", make=WithTables),
    "tables_slow_link": partial(with_trainer, lambda: "slow_link", make=WithTables),
    "by_hand_compressed_ddp": partial(with_trainer, lambda: "compressed_ddp", make=ByHand, saved=14),
    "attach_compressed_ddp": partial(with_attach, "compressed_ddp"),
    "attach_gossip_by_rank": partial(with_attach, "gossip", within=1),
}
FOUR_BY_ONE = {
    "rounds_of_4": partial(behind, dopt.SlowLinkStrategy, dopt.Link(mbit=100)),
    "far_slow_link": partial(behind, dopt.SlowLinkStrategy, FAR),
    "far_pooled": partial(behind, dopt.PooledStrategy, FAR),
}
RUNS = TWO_BY_TWO | FOUR_BY_ONE

train = partial(servers.train, layouts={2: TWO_BY_TWO, 1: FOUR_BY_ONE})
files = partial(servers.files, train=train)
