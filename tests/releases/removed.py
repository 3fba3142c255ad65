"""Runs and configurations of 0.8.0 with what it was the last release to have, and with what it changed after its other files."""

import json
import warnings
from functools import partial
from unittest import mock

import torch
from lightning.pytorch.demos.boring_classes import BoringModel

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.cli import DoptCLI
from lightning_dopt.engine import mean_choice
from lightning_dopt.outer import ScaledNesterov
from lightning_dopt.sites.model import read_model
from tests.releases import servers, sites
from tests.releases.archives import FROZEN, contents
from tests.releases.families import Net
from tests.releases.new_names import adaptive
from tests.releases.servers import ADAM, WithTables, with_trainer
from tests.releases.two_nodes import with_attach

FILE = FROZEN / "0.8.0" / "removed.zip"
FILE_OF_SITES = FROZEN / "sites" / "0.8.0_scaled_nesterov.zip"


def planned(mbit, ms, resume):
    strategy = dopt.PlannedStrategy(steps=6000, step_seconds=0.1, link=dopt.Link(mbit=mbit, ms=ms))
    module = with_trainer(lambda: strategy, resume, ADAM)
    print(mbit, strategy._chosen["method"], strategy._chosen["options"])
    return module


def with_pickled_plan(make_plan, adam, resume):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        plan = make_plan()
    return with_trainer(lambda: dopt.ReplicaStrategy(plan), resume, partial(Net, adam=adam, plan=plan))


def first_replica(resume):
    """The main file of this gossip has the weights of rank 0, since the mean is costly."""
    strategy = dopt.GossipStrategy(
        codec="rounded", outer_step=True, sync_every=4, link=dopt.Link(mbit=1e-4), link_step_seconds=0.1
    )
    with mock.patch.object(mean_choice, "SMALL", 0):
        return with_trainer(lambda: strategy, resume, ADAM, saved=3, steps=5)


TWO_BY_TWO = {
    "divided_powersgd": partial(with_trainer, lambda: dopt.ReplicaStrategy(plans.powersgd(1, dense_steps=2))),
    "divided_adaptive_ddp": partial(with_trainer, adaptive, make=WithTables),
}
FOUR_BY_ONE = {
    "planned_slow": partial(planned, 0.02, 200),
    "planned_medium": partial(planned, 0.2, 0),
    "planned_fast": partial(planned, 1000, 0),
    "scaled_nesterov": partial(with_pickled_plan, lambda: plans.slow_link(4, outer=ScaledNesterov()), True),
    "attach_scaled_nesterov": partial(with_attach, plans.slow_link(4, outer=ScaledNesterov(0.49)), make=ADAM),
    "kappa": partial(with_pickled_plan, lambda: plans.exact_diffusion(dopt.Ring(), kappa=0.5), False),
    "nu": partial(with_pickled_plan, lambda: plans.qg_dsgdm(dopt.Ring(), nu=0.99), True),
    "first_replica": first_replica,
}
RUNS = TWO_BY_TWO | FOUR_BY_ONE
CONFIGURATIONS = {
    "planned": "planned",
    "planned_options": "{name: planned, max_loss: 0.01, evaluate: consensus, timeout: 77}",
    "scaled_nesterov": "{name: slow_link, sync_every: 4, outer: {class_path: ScaledNesterov, init_args: {lr: 0.49}}}",
    "short_name": "{name: PipelineStrategy, activation_link: {class_path: lightning_dopt.pipeline.Direct, "
    "init_args: {codec: int8}}}",
}

train = partial(servers.train, layouts={2: TWO_BY_TWO, 1: FOUR_BY_ONE})


def files(folder):
    saved = {}
    for name, strategy in CONFIGURATIONS.items():
        words = [f"--trainer.strategy={strategy}", "--trainer.logger=false", "--seed_everything=0"]
        cli = DoptCLI(BoringModel, run=False, args=words)
        saved[f"{name}.yaml"] = cli.parser.dump(cli.config, skip_none=False)
    return servers.files(folder, train) | saved


def files_of_sites(folder):
    sites.fit(folder, resume=False, plan=plans.slow_link(8, outer=ScaledNesterov()))
    with mock.patch.dict("os.environ", DOPT_SECRET=sites.SECRET):
        model = read_model(str(folder / "run"))
    weights = {name: torch.as_tensor(values).tolist() for name, values in model["state_dict"].items()}
    return contents(folder, "**/*") | {"model.json": json.dumps({"step": model["step"], "weights": weights})}
