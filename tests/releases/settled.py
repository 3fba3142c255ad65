"""The plans that 0.5.0 ran for each name of a method, on three layouts, with and without the Trainer's clipping."""

import itertools
import json
from unittest import mock

from torch import nn

from lightning_dopt import strategies
from lightning_dopt._utils.identity import identity
from lightning_dopt.comm import plain
from tests.releases.archives import FROZEN
from tests.releases.servers import WithTables
from tests.support.trainer_tools import trainer

FILE = FROZEN / "0.5.0" / "plans.zip"
LAYOUTS = ((1, 4), (2, 2), (4, 1))
"""Nodes, and the devices of each."""
CLIPS = (None, 0.5)
EXAMPLES = [10, 20, 30, 40]


def module():
    """Has tables, and enough weights for buckets of its own size."""
    made = WithTables()
    made.wide = nn.Linear(1000, 1000, device="meta")
    return made


def _plan(name, nodes, devices, clip):
    made = trainer(name, devices, num_nodes=nodes, gradient_clip_val=clip)
    model = module()
    made.strategy.connect(model)
    model.trainer = made
    made._data_connector.attach_data(model)
    with mock.patch.object(plain, "all_gather", return_value=EXAMPLES):
        made.strategy._settle_plan(model)
    return identity(made.strategy.plan)


def files(folder):
    """This reaches into 0.5.0, and runs with no other version."""
    plans = {}
    for name, (nodes, devices), clip in itertools.product(strategies.METHODS, LAYOUTS, CLIPS):
        plans[f"{name} {nodes} {devices} {clip}"] = _plan(name, nodes, devices, clip)
    return {"plans.json": json.dumps(plans)}
