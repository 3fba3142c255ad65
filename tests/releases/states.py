"""The engines, pickles and configurations behind the frozen ``states.pt``. They are the calls with which these continue."""

import copy
import functools

import torch

import lightning_dopt as dopt
from lightning_dopt import compress, plans, topology
from lightning_dopt.comm import lockstep
from lightning_dopt.strategies.asynchronous import runtime as asynchronous


def _gradients(codec, **options):
    return dopt.Plan([dopt.Sync(what="gradients", codec=codec, **options)])


def _sites():
    return dopt.Plan(
        [dopt.Sync(dopt.Every(3), "parameters", "delta", dopt.Int8(), topology.Hierarchical(2, dopt.Complete()))]
    )


ENGINES = {
    "bare codec": lambda: plans.diloco(3, codec=dopt.Int4()),
    "gathered": lambda: plans.compressed_ddp(dopt.Int8()),
    "two phases": lambda: _gradients(dopt.ErrorFeedback(compress.Phases([dopt.Int8(), dopt.Sign()], [5]))),
    "warm starts": lambda: plans.powersgd(rank=1, dense_steps=2),
    "terngrad": plans.terngrad,
    "sites": _sites,
    "pending": lambda: plans.eager_diloco(3, codec=dopt.Int8()),
    "rounds": lambda: plans.dilocox(5, rank=1),
    "function": lambda: dopt.Plan([dopt.Sync(dopt.Every(3), outer=functools.partial(torch.optim.Adagrad, lr=0.1))]),
    "extra": lambda: plans.extra(dopt.Ring()),
}
"""Four ranks with Adam."""

ONLY_IN_FORMAT_0 = {"kappa": lambda: plans.exact_diffusion(dopt.Ring(), 2)}
"""It had ``kappa=0.1``."""

PICKLES = {
    "schedules": lambda: dopt.Plan(
        [dopt.Sync(dopt.Until(4, dopt.Every(2))), dopt.Sync(dopt.After(4, dopt.Bernoulli(0.5)))]
    ),
    "codecs": lambda: [dopt.EF21(dopt.Sign()), dopt.LowRank(2), compress.DCTTopK(0.1), dopt.Median()],
    "moved": lambda: [plans.fedadam(), plans.noloco(fragments=2), plans.gradient_tracking(dopt.Ring()), plans.diloco()],
    "options": lambda: [plans.extra(), plans.qg_dsgdm(), dopt.bilevel.sparkle(dopt.Ring())],
}


def configurations(version):
    """Options of a strategy in YAML, and the plan that they mean."""
    sync = (
        f"{{class_path: lightning_dopt.Sync, init_args: {{{'topology' if version else 'peers'}: lightning_dopt.Ring}}}}"
    )
    return {
        "sync": (
            f"{{plan: {{class_path: lightning_dopt.Plan, init_args: {{syncs: [{sync}]}}}}}}",
            dopt.Plan([dopt.Sync(dopt.Every(1), "parameters", None, None, dopt.Ring())]),
        ),
        "kappa": ("{plan: {class_path: lightning_dopt.plans.exact_diffusion}}", plans.exact_diffusion()),
        "nu": ("{plan: {class_path: lightning_dopt.plans.qg_dsgdm}}", plans.qg_dsgdm()),
    }


def simulation(plan, **options):
    targets = torch.rand(4, 8, 6, generator=torch.Generator().manual_seed(0)) - 0.5

    def backward(rank, parameters, step):
        parameters["x"].grad = (1 + rank / 4) * (
            parameters["x"].detach() - targets[rank] + 0.1 * (step * targets[rank]).sin()
        )

    adam = functools.partial(torch.optim.Adam, lr=0.02, eps=1e-4)
    return dopt.Simulation(plan, 4, lambda rank: {"x": targets.sum(0)}, backward, adam, **options)


def save(run):
    lockstep([engine.wait_pending() for engine in run.engines])
    ranks = zip(run.replicas, run.optimizers, run.engines, strict=True)
    return copy.deepcopy(
        [
            [replica["x"].data.clone(), optimizer.state_dict(), engine.state_dict()]
            for replica, optimizer, engine in ranks
        ]
    )


def load(run, states):
    for replica, optimizer, engine, state in zip(
        run.replicas, run.optimizers, run.engines, copy.deepcopy(states), strict=True
    ):
        replica["x"].data.copy_(state[0])
        optimizer.load_state_dict(state[1])
        engine.load_state_dict(state[2])
    return run


def weights(run):
    return torch.stack([replica["x"].detach() for replica in run.replicas])


def hub():
    return asynchronous.Hub(asynchronous.delayed_nesterov(2), [torch.zeros(3)], 2, dopt.LocalSteps(4))
