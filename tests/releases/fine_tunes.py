"""Runs that 0.7.0 and 0.8.0 treat differently: adapters, signs under SGD, and the orthogonalized share in long rounds."""

import json
from collections import OrderedDict
from functools import partial

import torch
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.releases import servers, sites
from tests.releases.archives import FROZEN, contents
from tests.releases.families import Net
from tests.releases.servers import ADAM, with_trainer
from tests.releases.two_nodes import with_attach
from tests.support.trainer_tools import Regressor

RELEASES = ("0.7.0", "0.8.0")
FILES = {release: FROZEN / release / "fine_tunes.zip" for release in RELEASES}
FILES_OF_SITES = {release: FROZEN / "sites" / f"{release}_fine_tunes.zip" for release in RELEASES}


def adapters():
    return nn.Sequential(
        OrderedDict(lora_A=nn.Linear(4, 3), lora_B=nn.Linear(3, 8), bend=nn.Tanh(), out=nn.Linear(8, 1))
    )


class WithAdapters(Net):
    def __init__(self):
        super().__init__(adam=True)
        self.model = adapters()


def slow_adam(weights):
    return torch.optim.AdamW(weights, lr=1e-3, eps=1e-4)


def plain_sgd(weights):
    return torch.optim.SGD(weights, lr=0.03)


RUNS = {
    "signs_sgd": partial(with_trainer, lambda: dopt.SlowLinkStrategy(4, bits=1)),
    "adapters": partial(with_trainer, lambda: "slow_link", make=WithAdapters),
    "adapters_fast_gossip": partial(with_trainer, lambda: "fast_gossip", make=WithAdapters),
    "own_steps": partial(with_trainer, lambda: dopt.SlowLinkStrategy(16, fragments=4), make=ADAM),
    "attach_signs_sgd": partial(with_attach, plans.slow_link(4, bits=1)),
    "attach_adapters": partial(with_attach, "slow_link", make=WithAdapters),
}
SITES = {
    "signs_sgd": {"make": lambda *_, **given: Regressor(adapters, plain_sgd, **given), "plan": plans.slow_link(bits=1)},
    "adapters": {"make": lambda *_, **given: Regressor(adapters, slow_adam, **given), "plan": plans.slow_link(8)},
}
"""The options of ``sites.fit``."""

train = partial(servers.train, layouts={2: RUNS, 1: {}})
files = partial(servers.files, train=train)


def files_of_sites(folder):
    for name, options in SITES.items():
        sites.fit(folder / name, resume=False, **options)
    stopped = contents(folder, "**/*")
    weights = {name: sites.fit(folder / name, resume=True, **options) for name, options in SITES.items()}
    return stopped | {"weights.json": json.dumps(weights)}
