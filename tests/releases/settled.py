"""The plans that 0.5.0 ran for each name of a method, on three layouts, with and without the Trainer's clipping.

The commit that added the archive has the code that wrote it, which reaches into that release.
"""

import json
import zipfile

from torch import nn

from tests.releases.archives import FROZEN
from tests.releases.servers import WithTables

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


def plans():
    """Return the identities of the plans, by ``"NAME NODES DEVICES CLIP"``."""
    return json.loads(zipfile.ZipFile(FILE).read("plans.json"))
