"""Fits of single sites through a Trainer."""

from __future__ import annotations

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.support.trainer_tools import regression, trainer

DILOCO = plans.diloco(3, outer_momentum=0.5)


def site(folder, plan=DILOCO, **options):
    return dopt.SiteStrategy(folder, plan, **{"name": "a", "pace": False, "grace": 600.0} | options)


def alone(folder, module, plan=DILOCO, data=None, val=None, ckpt=None, **options):
    made = trainer(site(folder, plan), 1, **options)
    made.fit(module, data or regression(), val, ckpt_path=ckpt)
    return made
