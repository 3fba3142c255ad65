"""Weights that the user's code writes stay written, at any step of a round and whatever is in flight."""

from __future__ import annotations

import os
import warnings

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.compress import E3M0
from lightning_dopt.outer.isotropic import Isotropic
from tests.contracts.table import flat
from tests.support.trainer_tools import Regressor, adam, quiet, regression, trainer

pytestmark = pytest.mark.slow


def fragments(merge, **options):
    """Two halves in turns, with a gain above 1; one of them is in flight in three steps of four."""
    syncs = [
        dopt.Sync(
            when=dopt.Every(8, 4 * p),
            what=dopt.Fragment(p, 2, "balanced"),
            signal="delta",
            codec=dopt.ErrorFeedback(E3M0()),
            outer=Isotropic(1.2, 0.5),
            apply=dopt.Delay(3, merge),
            **options,
        )
        for p in range(2)
    ]
    return dopt.Plan(syncs)


STRATEGIES = {
    "rebase": lambda: dopt.ReplicaStrategy(fragments(dopt.Rebase())),
    "two phases": lambda: dopt.ReplicaStrategy(fragments(dopt.Rebase(), transport="two_phase")),
    "lerp": lambda: dopt.ReplicaStrategy(fragments(dopt.Lerp(0.5))),
    "slow_link": lambda: "slow_link",
    "last round": lambda: dopt.DiLoCoStrategy(4, last_round=True, evaluate="anchor"),
    "delayed mean": lambda: dopt.ReplicaStrategy(dopt.Sync(dopt.Every(4), apply=dopt.Delay(3, dopt.Lerp(0.5)))),
    "efficient_adam": lambda: "efficient_adam",
    "async_local": lambda: dopt.AsyncLocalStrategy(local_steps=4),
}


class RollsBack(Regressor):
    """Gets the weights 0.25 at a step, and no learning rate from then on."""

    def __init__(self, step, hook="on_train_batch_end"):
        super().__init__(optimizer=adam)
        self.step, self.hook = step, hook

    def write(self, hook):
        if hook == self.hook and self.global_step == self.step:
            for parameter in self.parameters():
                if isinstance(self.trainer.strategy, dopt.AsyncLocalStrategy):
                    parameter.detach().fill_(0.25)  # a small change for the slower rank, which only counters show
                elif hook == "on_train_batch_start":
                    parameter.data = torch.full_like(parameter, 0.25)
                else:
                    parameter.data.fill_(0.25)
            self.trainer.optimizers[0].param_groups[0]["lr"] = 1e-30

    def on_train_batch_start(self, *_):
        self.write("on_train_batch_start")

    def on_train_batch_end(self, *_):
        self.write("on_train_batch_end")

    def on_validation_end(self):
        self.write("on_validation_end")

    def loss(self, batch):
        self.write("forward")
        return super().loss(batch)


def fit(world, strategy, module, steps, val=None, ckpt=None, **options):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    made = trainer(strategy, world.size, max_steps=steps, **options)
    made.fit(module, regression(512), val, ckpt_path=ckpt)
    return flat(module)


def errors(world, name):
    hooks = ["on_train_batch_end", "on_train_batch_start", "forward", "on_train_batch_end"]
    cases = [(RollsBack(step, hook), 32) for step, hook in zip(range(9, 13), hooks, strict=True)]
    cases += [(RollsBack(12), 12), (RollsBack(12), 13), (RollsBack(9, "on_validation_end"), 17)]
    found = []
    for module, steps in cases:
        val = regression(8) if module.hook == "on_validation_end" else None
        weights = fit(world, STRATEGIES[name](), module, steps, val, val_check_interval=9)
        found.append(float((weights - 0.25).abs().max()))
    return found


@pytest.mark.parametrize("name", STRATEGIES)
def test_a_rollback_stays(name, ranks):
    for found in ranks(errors, 2, name):
        assert max(found) < 1e-6, found


CORRECTED = {
    "fedavg": lambda: plans.fedavg(4),
    "fedprox": lambda: plans.fedprox(4, mu=1.0),
    "fedspeed": lambda: plans.fedspeed(4),
    "fed_admm": lambda: plans.fed_admm(4),
    "proxy_prox": lambda: plans.proxy_prox(4),
    "proxskip": lambda: plans.proxskip(0.25),
    "scaffold": lambda: plans.scaffold(4),
    "scallion": lambda: plans.scallion(sync_every=4),
    "scafcom": lambda: plans.scafcom(sync_every=4),
    "fish_mask": lambda: plans.fish_mask(0.5, batches=4, sync_every=4),
    "robust_admm": lambda: plans.robust_admm(4),
    "k_gt": lambda: plans.k_gt(sync_every=4),
    "exact_diffusion": plans.exact_diffusion,
    "extra": plans.extra,
    "gradient_tracking": plans.gradient_tracking,
    "robust_tracking": plans.robust_tracking,
    "relay_sgd": lambda: plans.relay_sgd(dopt.topology.Chain()),
}
BETWEEN_NEIGHBORS = ["k_gt", "exact_diffusion", "extra", "gradient_tracking", "robust_tracking", "relay_sgd"]


class HasNothingLeftToLearn(RollsBack):
    """Keeps its learning rate, but has no gradients after the write. So only what a plan remembers can move the weights."""

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)

    def write(self, hook):
        if hook == self.hook and self.global_step == self.step:
            self.load_state_dict({name: torch.full_like(value, 0.25) for name, value in self.state_dict().items()})

    later = ()

    def loss(self, batch):
        if self.global_step > self.step:
            self.later = (*self.later, flat(self).clone())
        return super().loss(batch) * (self.global_step < self.step)


def corrected_errors(world, name):
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*weights were written")
        modules = [HasNothingLeftToLearn(step) for step in (9, 12)]
        runs = [fit(world, dopt.ReplicaStrategy(CORRECTED[name]()), module, 28) for module in modules]
    # Variates cancel in the final mean, so each rank's own weights count too.
    runs += [weights for module in modules for weights in module.later]
    return [float((weights - 0.25).abs().max()) for weights in runs]


@pytest.mark.parametrize("name", CORRECTED)
def test_corrections_forget_the_steps_before_a_rollback(name, ranks):
    for found in ranks(corrected_errors, 4 if name in BETWEEN_NEIGHBORS else 2, name):
        assert max(found) < 1e-6, found


def in_parts(world, layout):
    plan = plans.diloco(4, outer_lr=1.2) if layout == "shards" else fragments(dopt.Rebase())
    if layout == "shards":
        strategy = dopt.ShardedStrategy(node_size=2, between=plan)
    else:
        strategy = dopt.PipelineStrategy(network="net", num_microbatches=2, pipeline_size=2, plan=plan)
    return float((fit(world, strategy, RollsBack(9), 24) - 0.25).abs().max())


@pytest.mark.parametrize("layout", ["shards", "stages"])
def test_it_stays_where_ranks_hold_parts_of_a_replica(layout, ranks):
    assert max(ranks(in_parts, 4, layout)) < 1e-6


class RestartsCode(Regressor):
    """Replaces a row that no batch uses, within the forward pass, as vector quantizers do."""

    def __init__(self):
        super().__init__(optimizer=lambda parameters: torch.optim.Adam(parameters, 0.01))
        self.table = nn.Embedding.from_pretrained(torch.ones(2000, 4), freeze=False)

    def loss(self, batch):
        if self.global_step == 10:
            self.table.weight.data[7] = 5.0
        return super().loss([batch[0] * self.table.weight[0], batch[1]])


def written_row(world):
    module = RestartsCode()
    fit(world, STRATEGIES["rebase"](), module, 40)
    return module.table.weight[7].tolist()


def test_a_row_stays_while_the_others_train(ranks):
    assert ranks(written_row, 2) == [pytest.approx([5.0] * 4, abs=1e-5)] * 2


def resumed(world, folder):
    saves = ModelCheckpoint(folder, "{step}", every_n_train_steps=10, save_top_k=-1)
    fit(world, STRATEGIES["rebase"](), RollsBack(9, "on_train_batch_start"), 10, callbacks=[saves])
    return fit(world, STRATEGIES["rebase"](), RollsBack(-1), 32, ckpt=folder / "step=10.ckpt")


def test_a_run_that_was_saved_before_ranks_agreed_on_the_write_keeps_it(ranks, tmp_path):
    for weights in ranks(resumed, 2, tmp_path):
        assert float((weights - 0.25).abs().max()) < 1e-6


class HasTeacher(Regressor):
    def __init__(self):
        super().__init__(optimizer=adam)
        self.teacher = nn.Parameter(torch.zeros(3), requires_grad=False)
        self.register_buffer("batches", torch.zeros(1))

    def on_train_batch_start(self, *_):
        self.teacher.add_(1.0)
        self.batches.add_(1.0)


def whole_and_resumed(world, name, folder):
    saves = ModelCheckpoint(folder, "{step}", every_n_train_steps=10, save_top_k=-1)
    make = {"rebase": STRATEGIES["rebase"], "compressed_ddp": lambda: "compressed_ddp"}[name]
    os.environ["LOCAL_RANK"] = str(world.rank)
    runs = []
    for callbacks, path in (([saves], None), ([], folder / "step=10.ckpt")):
        module = HasTeacher()
        made = trainer(make(), world.size, max_steps=19, limit_train_batches=10, callbacks=callbacks)
        made.fit(module, regression(512), ckpt_path=path)
        runs.append(flat(module))
    return runs[0].equal(runs[1])


@pytest.mark.parametrize("name", ["rebase", "compressed_ddp"])
def test_a_hook_that_updates_untrained_tensors_costs_a_resumed_run_no_state(name, ranks, tmp_path):
    assert ranks(whole_and_resumed, 2, name, tmp_path) == [True, True]


class Clamps(Regressor):
    def on_train_batch_end(self, *_):
        for parameter in self.parameters():
            parameter.detach().clamp_(-0.5, 0.5)


def payloads(world):
    strategies = [STRATEGIES["rebase"]() for _ in range(2)]
    for strategy, kind in zip(strategies, (Regressor, Clamps), strict=True):
        fit(world, strategy, kind(optimizer=adam), 40)
    return [strategy.ledger.bytes for strategy in strategies]


def test_a_clamp_after_every_step_costs_no_uncompressed_round(ranks):
    plain, clamped = ranks(payloads, 2)[0]
    assert clamped == plain


class AlwaysRestarts(RestartsCode):
    def on_train_batch_end(self, *_):
        self.table.weight.data[1 + self.global_step] = 5.0 + self.global_rank


def always_written(world, name):
    module = AlwaysRestarts()
    fit(world, dopt.ReplicaStrategy(STRATEGIES[name]().plan, evaluate="local"), module, 40)
    return module.table.weight[12:20].unique().tolist()


@pytest.mark.parametrize("name", ["rebase", "lerp"])
def test_ranks_still_average_if_every_step_has_a_write(name, ranks):
    assert ranks(always_written, 2, name) == [[5.5]] * 2


def refused(world, folder):
    os.chdir(folder)
    with pytest.raises(ValueError, match="written") as error:
        fit(world, dopt.ReplicaStrategy(plans.masha()), RollsBack(9), 12)
    return str(error.value)


def test_a_correction_that_remembers_weights_refuses_a_write(ranks, tmp_path):
    message = ranks(refused, 2, tmp_path)[0]
    assert message.startswith("step 9: weights were written outside the optimizer, and ")
