"""A plan gets the same checks and warnings, whatever part of a replica a rank holds."""

from __future__ import annotations

import os
import re
import warnings

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.contracts.promises import ScheduleFree
from tests.contracts.table import flat
from tests.support.trainer_tools import Regressor, quiet, regression, trainer

pytestmark = pytest.mark.slow
RANKS = 4
LAYOUTS = {
    "replicas": lambda plan: dopt.ReplicaStrategy(plan=plan),
    "pipelines": lambda plan: dopt.PipelineStrategy(network="net", num_microbatches=2, pipeline_size=2, plan=plan),
    "shards": lambda plan: dopt.ShardedStrategy(node_size=2, between=plan),
}


class WarmsUp(Regressor):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [torch.optim.lr_scheduler.LinearLR(optimizer, 0.1)]


def with_momentum():
    return Regressor(optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9))


CASES = {
    "rising rate": (lambda: plans.qsr(), WarmsUp, {}, "refused: .*(set warmup|use a schedule of steps)"),
    "momentum twice": (plans.dgc, with_momentum, {}, "refused: .*momentum would be applied twice"),
    "clipped steps": (
        lambda: plans.demo(4, 4),
        Regressor,
        {"gradient_clip_val": 1.0, "gradient_clip_algorithm": "value"},
        "refused: .*would clip the steps",
    ),
    "no round": (plans.diloco, Regressor, {}, "refused: .*before the first sync of the plan"),
    "no chosen round": (lambda: plans.diloco(100), Regressor, {}, "warned: .*before the first sync of the plan"),
    "few rounds": (lambda: plans.diloco(2), Regressor, {}, "warned: .*too few for outer momentum"),
}


def fitted(world, strategy, module, **options):
    os.environ["LOCAL_RANK"] = str(world.rank)
    made = trainer(strategy, RANKS, max_steps=5, **options)
    made.fit(module, regression(96))
    return made


def said(world, layout, case):
    plan, module, options, _ = CASES[case]
    quiet()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            fitted(world, LAYOUTS[layout](plan()), module(), **options)
        except ValueError as error:
            return f"refused: {error}"
    return "warned: " + " | ".join(str(warning.message) for warning in caught)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("case", CASES)
def test_a_plan_gets_the_same_checks_and_warnings(case, layout, ranks):
    assert re.match(CASES[case][-1], ranks(said, RANKS, layout, case)[0])


def evaluated(world, layout):
    quiet()
    module = Regressor(optimizer=ScheduleFree)
    (optimizer,) = fitted(world, LAYOUTS[layout](plans.diloco(2, outer_momentum=0.5)), module).optimizers
    optimizer.eval()
    return flat(module)


@pytest.mark.parametrize("layout", ["replicas", "shards"])
def test_replicas_hold_one_model_after_eval_of_a_schedule_free_optimizer(layout, ranks):
    first, *others = ranks(evaluated, RANKS, layout)
    assert all(torch.equal(first, other) for other in others)
