"""Runs of 0.5.0 on several nodes, saved within a round, and the weights that they have ended with."""

import json
import os
from functools import partial

import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from tests.releases.archives import FROZEN, contents
from tests.releases.beginning import Beginning, result
from tests.releases.families import Net
from tests.releases.two_nodes import SAVED, STEPS, with_attach
from tests.support.trainer_tools import on_ranks, trainer

FILE = FROZEN / "0.5.0" / "servers.zip"


class Tokens(nn.Module):
    """Looks up a row for each input, and scores all rows."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(12, 4)
        self.hidden = nn.Linear(4, 4)
        self.scores = nn.Linear(4, 12)

    def forward(self, x):
        rows = self.table((x.abs() * 100).long() % 12).mean(1)
        return self.scores(self.hidden(rows).tanh()).mean(1, keepdim=True)


class WithTables(Net):
    def __init__(self):
        super().__init__(adam=True)
        self.model = Tokens()


class ByHand(Net):
    """Steps two optimizers in each batch."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        for optimizer in self.optimizers():
            optimizer.zero_grad()
            self.manual_backward(super().training_step(batch, batch_idx))
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), lr=0.03) for part in self.model]


def with_trainer(strategy, resume, make=Net, saved=SAVED, steps=STEPS, **options):
    module = make()
    saver = ModelCheckpoint(".", "saved", every_n_train_steps=saved)
    saver.dirpath = "run"  # relative, since it is stored
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    made = trainer(
        strategy(), devices, num_nodes=4 // devices, max_steps=steps, callbacks=[saver, Beginning()], **options
    )
    made.fit(module, ckpt_path="run/saved.ckpt" if resume else None)
    return module


ADAM = partial(Net, adam=True)
TWO_BY_TWO = {
    "gossip": partial(with_trainer, lambda: "gossip"),
    "compressed_ddp": partial(with_trainer, lambda: "compressed_ddp"),
    "slow_link": partial(with_trainer, lambda: "slow_link", make=ADAM),
    "pooled": partial(with_trainer, lambda: "pooled", make=ADAM),
    "pooled_bf16": partial(with_trainer, lambda: "pooled", make=ADAM, precision="bf16-true"),
    "gossip_class": partial(with_trainer, lambda: dopt.GossipStrategy(codec="int8")),
    "slow_link_class": partial(with_trainer, lambda: dopt.SlowLinkStrategy(4), make=ADAM),
    "pooled_class": partial(with_trainer, lambda: dopt.PooledStrategy(4), make=ADAM),
    "gossip_by_name": partial(with_trainer, lambda: dopt.ReplicaStrategy(plan="gossip")),
    "weighted_gossip": partial(with_trainer, lambda: "weighted_gossip"),
    "clipped_lion": partial(with_trainer, lambda: "distributed_lion", gradient_clip_val=0.1),
    "tables_gossip": partial(with_trainer, lambda: "gossip", make=WithTables),
    "tables_slow_link": partial(with_trainer, lambda: "slow_link", make=WithTables),
    "tables_pooled": partial(with_trainer, lambda: "pooled", make=WithTables),
    "tables_dion": partial(with_trainer, lambda: dopt.DionStrategy(2), make=WithTables),
    "by_hand_gossip": partial(with_trainer, lambda: "gossip", make=ByHand, saved=14),
    "by_hand_compressed_ddp": partial(with_trainer, lambda: "compressed_ddp", make=ByHand, saved=14),
    "by_hand_diloco": partial(with_trainer, lambda: dopt.DiLoCoStrategy(3, within=2), make=ByHand, saved=14),
    "attach_pooled": partial(with_attach, "pooled", make=ADAM),
    "attach_tables": partial(with_attach, "slow_link", make=WithTables),
}
FOUR_BY_ONE = {
    "four_compressed_ddp": partial(with_trainer, lambda: "compressed_ddp"),
    "four_gossip": partial(with_trainer, lambda: "gossip"),
    "four_gossip_class": partial(with_trainer, dopt.GossipStrategy),
    "four_pooled": partial(with_trainer, lambda: "pooled", make=ADAM),
}
RUNS = TWO_BY_TWO | FOUR_BY_ONE
LAYOUTS = {2: TWO_BY_TWO, 1: FOUR_BY_ONE}
"""The runs by the devices of a node."""


def train(folder, resume, layouts=LAYOUTS):
    """Return for each rank the ``result`` of each run. A resumed run is made with other weights."""

    def job(rank):
        results = {}
        for name, run in (layouts[2] | layouts[1]).items():
            devices = 2 if name in layouts[2] else 1
            node, local = divmod(rank, devices)
            os.environ.update(NODE_RANK=str(node), LOCAL_RANK=str(local), LOCAL_WORLD_SIZE=str(devices))
            (folder / name).mkdir(exist_ok=True)
            os.chdir(folder / name)
            seed_everything(0, verbose=False)
            torch.manual_seed(int(resume))
            results[name] = result(run(resume), name)
        return results

    return on_ranks(job, 4, timeout=280)


def files(folder, train=train):
    weights = {name: found["weights"] for name, found in train(folder, resume=False)[0].items()}
    return contents(folder, "**/*") | {"weights.json": json.dumps(weights)}
