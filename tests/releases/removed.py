"""Runs and configurations of 0.8.0 with what it was the last release to have, and with what it changed after its other files.

These are the calls with which they continue. The commit that added the archive has the calls that wrote it.
"""

from functools import partial

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.releases import servers
from tests.releases.archives import FROZEN
from tests.releases.new_names import adaptive
from tests.releases.servers import ADAM, WithTables, with_trainer
from tests.releases.two_nodes import with_attach

FILE = FROZEN / "0.8.0" / "removed.zip"


def costly_gossip():
    """Its main file has the weights of rank 0."""
    link = dopt.Link(mbit=1e-4)
    return dopt.GossipStrategy(codec="rounded", outer_step=True, sync_every=4, link=link, link_step_seconds=0.1)


TWO_BY_TWO = {
    "divided_powersgd": partial(with_trainer, lambda: dopt.ReplicaStrategy(plans.powersgd(1, dense_steps=2))),
    "divided_adaptive_ddp": partial(with_trainer, adaptive, make=WithTables),
}
FOUR_BY_ONE = {
    "planned_slow": partial(with_trainer, lambda: "slow_link", make=ADAM),
    "planned_medium": partial(with_trainer, lambda: "adaptive_ddp", make=ADAM),
    "planned_fast": partial(with_trainer, lambda: "slow_link", make=ADAM),
    "scaled_nesterov": partial(with_trainer, lambda: dopt.ReplicaStrategy(plans.slow_link(4)), make=ADAM),
    "attach_scaled_nesterov": partial(with_attach, plans.slow_link(4), make=ADAM),
    "kappa": partial(with_trainer, lambda: dopt.ReplicaStrategy(plans.exact_diffusion(dopt.Ring()))),
    "first_replica": partial(with_trainer, costly_gossip, make=ADAM, saved=3, steps=5),
}
RUNS = TWO_BY_TWO | FOUR_BY_ONE

train = partial(servers.train, layouts={2: TWO_BY_TWO, 1: FOUR_BY_ONE})
