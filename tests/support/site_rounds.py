"""Plans for sites, and their results on the engine."""

from __future__ import annotations

import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from tests.support.virtual_sites import descend, gradient, start

DILOCO = plans.diloco(4, outer_lr=0.7, outer_momentum=0.5)


def with_rule(rule):
    return dopt.Plan([dopt.Sync(dopt.Every(4), signal="delta", combine=rule, outer=dopt.Nesterov(0.7, 0.5))])


PLANS = {
    "diloco": DILOCO,
    "8 bits with feedback": plans.diloco(4, codec=dopt.ErrorFeedback(dopt.Int8())),
    "stochastic": plans.diloco(4, codec=dopt.Int8(stochastic=True)),
    "RandK": plans.diloco(4, codec=dopt.RandK(0.5)),
    "streaming_diloco": plans.streaming_diloco(4, 2, 1),
    "slow_link": plans.slow_link(4),
    "delay with Rebase": dopt.Plan([dopt.Sync(dopt.Every(4), signal="delta", apply=dopt.Delay(2))]),
    "sparseloco": plans.sparseloco(4, ratio=0.25, block=16),
    "muloco": plans.muloco(4),
    "isoloco": plans.isoloco(4, outer_lr=0.7),
    "median": with_rule(dopt.Median()),
}


def simulated(plan, n, steps, tensors=start, optimizer=torch.optim.SGD):
    """The anchors of the engine, with gathered messages."""

    def backward(rank, replica, step):
        for name, tensor in replica.items():
            tensor.grad = gradient(rank, name, tensor.detach(), step)

    syncs = [dopt.Sync(**sync.arguments() | {"transport": "all_gather"}) for sync in plan]
    gathered = dopt.Plan(syncs, fit_link=plan.fit_link)
    simulation = dopt.Simulation(gathered, n, lambda _: tensors(), backward, lambda ps: optimizer(ps, lr=0.1))
    engine = simulation.run(steps).engines[0]
    return {f.name: f.of(lane.anchor) for runner in engine.runners for lane in runner.lanes for f in lane.lane.fields}


def anchors_at(run, step):
    """A ``train`` that keeps the anchors of site 0 after a step."""
    kept = {}

    def train(number, tensors, at):
        if number == 0 and at == step + 1:
            kept.update({name: anchor.clone() for name, anchor in run.sites[0].anchors().items()})
        descend(number, tensors, at)

    run.train = train
    return kept
