"""Runs of 0.4.0 on two nodes of two devices, saved in the middle, and the weights that they have ended with."""

import json
import os
from functools import partial

import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.topology import Hierarchical
from tests.releases.archives import FROZEN, contents
from tests.releases.beginning import Beginning, of_replica, result
from tests.releases.families import Net
from tests.support.trainer_tools import on_ranks, trainer

FILE = FROZEN / "0.4.0" / "two_nodes.zip"
SAVED, STEPS = 11, 20


class WithTarget(Net):
    """Has weights that require a gradient and are in no optimizer. 0.4.0 has them in its rounds."""

    def __init__(self):
        super().__init__()
        self.target = Net().model

    def configure_optimizers(self):
        return torch.optim.SGD(self.model.parameters(), lr=0.03)


def with_trainer(strategy, resume, make=Net):
    module = make()
    saver = ModelCheckpoint(".", "saved", every_n_train_steps=SAVED)
    saver.dirpath = "run"  # relative, since it is stored
    made = trainer(strategy(), num_nodes=2, max_steps=STEPS, callbacks=[saver, Beginning()])
    made.fit(module, ckpt_path="run/saved.ckpt" if resume else None)
    return module


def with_attach(plan, resume, make=Net, **options):
    module = make()
    optimizer = module.configure_optimizers()
    with dopt.attach(module, optimizer, plan, **options) as run:
        first = run.resume("saved.pt")
        module.beginning = of_replica(module, [optimizer], first)
        for step in range(first, STEPS):
            inputs = (torch.arange(8.0).view(2, 4) * (1 + run.global_rank) + step).sin()
            optimizer.zero_grad()
            (module(inputs) - inputs[:, :1]).square().mean().backward()
            optimizer.step()
            if run.step == SAVED:
                assert not resume
                run.save("saved.pt")
    return module


RUNS = {
    "gossip": partial(with_trainer, lambda: "gossip"),
    "compressed_ddp": partial(with_trainer, lambda: "compressed_ddp"),
    "slow_link": partial(with_trainer, lambda: "slow_link"),
    "powersgd": partial(with_trainer, lambda: dopt.ReplicaStrategy(plan="powersgd")),
    "local_sgd": partial(with_trainer, lambda: dopt.LocalSGDStrategy(3)),
    "diloco_within": partial(with_trainer, lambda: dopt.ReplicaStrategy(plans.diloco(3, within=2))),
    "hierarchical": partial(with_trainer, lambda: dopt.GossipStrategy(Hierarchical(2, dopt.Ring()))),
    "target": partial(with_trainer, lambda: dopt.DiLoCoStrategy(3), make=WithTarget),
    "attach_gossip": partial(with_attach, "gossip"),
    "attach_compressed_ddp": partial(with_attach, "compressed_ddp"),
    "attach_slow_link": partial(with_attach, "slow_link"),
    "attach_target": partial(with_attach, plans.diloco(3), make=WithTarget),
}


def train(folder, resume):
    """Return for each rank the ``result`` of each run. A resumed run is made with other weights."""

    def job(rank):
        os.environ.update(NODE_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2), LOCAL_WORLD_SIZE="2")
        results = {}
        for name, run in RUNS.items():
            (folder / name).mkdir(exist_ok=True)
            os.chdir(folder / name)
            seed_everything(0, verbose=False)
            torch.manual_seed(int(resume))
            results[name] = result(run(resume), name)
        return results

    return on_ranks(job, 4, timeout=280)


def files(folder):
    weights = {name: found["weights"] for name, found in train(folder, resume=False)[0].items()}
    return contents(folder, "**/*") | {"weights.json": json.dumps(weights)}
