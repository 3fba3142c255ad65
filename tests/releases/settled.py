"""The plans that releases since 0.5.0 ran for each name of a method, on three layouts, with and without the Trainer's clipping.

The commit that added the archive of 0.5.0 has the code that wrote it, which reaches into that release.
"""

import itertools
import json
import zipfile

from torch import nn

from lightning_dopt._utils.identity import identity
from lightning_dopt.lightning import StrategyRegistry
from lightning_dopt.strategies.base.machines import Machines
from lightning_dopt.strategies.base.settle import Facts, settle
from lightning_dopt.strategies.replica.settling import given_by
from tests.releases.archives import FROZEN
from tests.releases.servers import WithTables

FILE = FROZEN / "0.5.0" / "plans.zip"
FILE_OF_0_6 = FROZEN / "0.6.0" / "plans.zip"
FILE_OF_0_7 = FROZEN / "0.7.0" / "plans.zip"
FILE_OF_0_8 = FROZEN / "0.8.0" / "plans.zip"
NEW_IN_0_7 = ("adaptive_ddp", "fast_gossip")
LAYOUTS = ((1, 4), (2, 2), (4, 1))
"""Nodes, and the devices of each."""
CLIPS = (None, 0.5)
EXAMPLES = [10, 20, 30, 40]


def module():
    """Has tables, and enough weights for buckets of its own size."""
    made = WithTables()
    made.wide = nn.Linear(1000, 1000, device="meta")
    return made


def plans(file=FILE):
    """Return the identities of the plans, by ``"NAME NODES DEVICES CLIP"``."""
    return json.loads(zipfile.ZipFile(file).read("plans.json"))


def names():
    return sorted({key.split()[0] for key in plans()})


def files(folder, names):
    model = module()
    found = {}
    for name, (nodes, devices), clip in itertools.product(names, LAYOUTS, CLIPS):
        facts = Facts(Machines(nodes, devices), model, clip, EXAMPLES)
        found[f"{name} {nodes} {devices} {clip}"] = identity(settle(given_by(StrategyRegistry.get(name)), facts))
    return {"plans.json": json.dumps(found)}
