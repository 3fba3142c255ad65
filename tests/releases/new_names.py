"""Runs on several nodes: the names that 0.7.0 has added, and rounds that tell latency from bandwidth.

In those of 0.8.0, the devices of a node divide the codec and the outer step. In those of 0.9.0, Adam takes longer steps.
In those of 0.10.0, these steps have a limit.
"""

from functools import partial

import lightning_dopt as dopt
from tests.releases import servers
from tests.releases.archives import FROZEN
from tests.releases.servers import ADAM, ByHand, WithTables, with_trainer
from tests.releases.shares import FAR, behind
from tests.releases.two_nodes import with_attach

FILES = {release: FROZEN / release / "new_names.zip" for release in ("0.7.0", "0.8.0", "0.9.0", "0.10.0")}


def adaptive(**options):
    """A virtual link, on which the choice of the codec can be repeated."""
    return dopt.CompressedDDPStrategy("adaptive", link=dopt.Link(mbit=0.001), link_step_seconds=0.1, **options)


TWO_BY_TWO = {
    "fast_gossip": partial(with_trainer, lambda: "fast_gossip", make=ADAM),
    "tables_fast_gossip": partial(with_trainer, lambda: "fast_gossip", make=WithTables),
    "by_hand_fast_gossip": partial(with_trainer, lambda: "fast_gossip", make=ByHand, saved=14),
    "adaptive_ddp": partial(with_trainer, adaptive, make=WithTables),
    "attach_fast_gossip": partial(with_attach, "fast_gossip", make=ADAM),
}
FOUR_BY_ONE = {
    "four_fast_gossip": partial(with_trainer, lambda: "fast_gossip", make=ADAM),
    "quarters": partial(with_trainer, lambda: dopt.ReplicaStrategy(dopt.plans.fast_gossip(sync_every=4)), make=ADAM),
    "adaptive_outer_step": partial(with_trainer, partial(adaptive, outer_step=True), make=ADAM),
    "far_slow_link": partial(behind, dopt.SlowLinkStrategy, FAR),
}
RUNS = TWO_BY_TWO | FOUR_BY_ONE

train = partial(servers.train, layouts={2: TWO_BY_TWO, 1: FOUR_BY_ONE})
files = partial(servers.files, train=train)
