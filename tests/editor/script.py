"""A user's script as Pyright sees it; ``make lint`` checks it. A line that is marked as wrong fails if Pyright accepts it."""

# pyright: reportUnnecessaryTypeIgnoreComment=error

import torch
from lightning.pytorch import Trainer
from typing_extensions import assert_type

import lightning_dopt as dopt


def right() -> None:
    gossip = dopt.GossipStrategy(topology="ring", codec="int8", timeout=60, within="auto")
    assert_type(gossip, dopt.GossipStrategy)
    assert_type(gossip.plan, dopt.Plan)
    assert_type(gossip.world_size, int)
    Trainer(strategy=gossip, callbacks=[dopt.callbacks.LowRank(rank=8, init="random")])
    Trainer(strategy=dopt.CompressedDDPStrategy(dopt.TopK(0.01), start_method="spawn"))
    Trainer(strategy=dopt.DiLoCoStrategy(100, codec="int4", last_round=True))
    Trainer(strategy=dopt.SlowLinkStrategy(bits=1, buffers="local"))
    Trainer(strategy=dopt.ReplicaStrategy(dopt.plans.choco_sgd(topology="torus", codec="sign")))
    model = torch.nn.Linear(1, 1)
    assert_type(dopt.attach(model, torch.optim.SGD(model.parameters())), dopt.Run)


def wrong() -> None:
    dopt.GossipStrategy(topology=3)  # pyright: ignore[reportArgumentType]
    dopt.LocalSGDStrategy(evaluate="mean")  # pyright: ignore[reportArgumentType]
    dopt.SlowLinkStrategy(timeout="long")  # pyright: ignore[reportArgumentType]
    dopt.PipelineStrategy(schedule="fast")  # pyright: ignore[reportArgumentType]
    print(dopt.DiLoCoStrategy().no_such_member)  # pyright: ignore[reportAttributeAccessIssue]
