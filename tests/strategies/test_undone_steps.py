"""Steps that a module undoes, clips or skips do not come back from what a method remembers."""

import copy
import os

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.engine.rollbacks import Rollbacks
from tests.support.trainer_tools import Regressor, flat, quiet, regression, trainer

pytestmark = pytest.mark.slow

LOW_RANK = dopt.LowRank(1, min_ratio=1.0, bits=4)
PLANS = {
    "fast_gossip": plans.fast_gossip(),
    "while computing": plans.fast_gossip(order="awc", sync_every=4),
    "before the pass": plans.fast_gossip(order="cta"),
    "low rung": plans.compressed_ddp(LOW_RANK),
    "outer step": plans.compressed_ddp(outer_step=True),
    "ef21": plans.compressed_ddp(dopt.EF21(dopt.TopK(0.1))),
}
HOOKS = ["on_train_batch_end", "on_train_batch_start", "on_validation_end", "forward", "on_before_optimizer_step"]


def network():
    return nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 1))


def write(module, through_data=False):
    for parameter in module.parameters():
        (parameter.data if through_data else parameter.detach()).fill_(0.25)


class Resets(Regressor):
    """Gets the weights 0.25 at a step, and has gradients of zero from then on. Only a memory can move it."""

    def __init__(self, step, hook="on_train_batch_end"):
        super().__init__(network)
        self.step, self.hook = step, hook

    def write(self, hook):
        if hook == self.hook and self.global_step == self.step:
            write(self, through_data=self.step % 2)
            self.zero_grad()

    def on_train_batch_start(self, *_):
        self.write("on_train_batch_start")

    def on_train_batch_end(self, *_):
        self.write("on_train_batch_end")

    def on_validation_end(self):
        self.write("on_validation_end")

    def on_before_optimizer_step(self, _):
        self.write("on_before_optimizer_step")

    def training_step(self, batch, _):
        self.write("forward")
        return self.loss(batch) * (self.global_step < self.step)

    def on_after_backward(self):
        if self.hook == "forward" and self.global_step == self.step:
            # Its exchange has begun before the write could be seen.
            self.zero_grad()


def fit(world, plan, module, steps, ckpt=None, val=None, strategy=None, **options):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    made = trainer(dopt.ReplicaStrategy(plan, **strategy or {}), world.size, max_steps=steps, **options)
    made.fit(module, regression(512), val, ckpt_path=ckpt)
    return flat(module)


def distances(world, name, hooks):
    found = {}
    for step, hook in enumerate(hooks, 9):
        options = {"val": regression(8), "val_check_interval": step, "strategy": {"offload": step == 10}}
        found[hook] = float((fit(world, PLANS[name], Resets(step, hook), step + 8, **options) - 0.25).abs().max())
    return found


@pytest.mark.parametrize("name", PLANS)
def test_written_weights_stay(name, ranks):
    for found in ranks(distances, 2, name, HOOKS):
        assert max(found.values()) < 1e-6, found


def between_neighbors(world):
    distance = float((fit(world, plans.noloco(4), Resets(9), 20) - 0.25).abs().max())
    fit(world, plans.relay_sgd(), Resets(6), 8)
    with pytest.raises(ValueError, match="weights were written outside the optimizer, and Extragradient"):
        fit(world, plans.masha(), Resets(6), 8)
    return distance


def test_outer_steps_between_neighbors_start_again_and_what_cannot_is_refused(ranks):
    assert ranks(between_neighbors, 3)[0] < 1e-6


def resumed(world, name, folder):
    saves = ModelCheckpoint(folder, "{step}", every_n_train_steps=10, save_top_k=-1)

    class Before(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            if trainer.global_step == 10:
                write(module)

    fit(world, PLANS[name], Resets(10, None), 10, callbacks=[Before(), saves])
    return float((fit(world, PLANS[name], Resets(10, None), 18, ckpt=folder / "step=10.ckpt") - 0.25).abs().max())


@pytest.mark.parametrize("name", ["fast_gossip", "low rung"])
def test_a_checkpoint_right_after_a_write_knows_of_it(name, ranks, tmp_path):
    assert max(ranks(resumed, 2, name, tmp_path)) < 1e-6


class Clamps(Regressor):
    def on_train_batch_end(self, *_):
        for parameter in self.parameters():
            parameter.detach().clamp_(-0.5, 0.5)


class Swaps(Regressor):
    def on_validation_start(self):
        self.own = copy.deepcopy(self.state_dict())
        write(self)

    def on_validation_end(self):
        self.load_state_dict(self.own)


class DecaysByHand(Regressor):
    def on_before_optimizer_step(self, _):
        for parameter in self.parameters():
            parameter.detach().mul_(0.999)


def with_and_without_the_watch(world, name):
    def results():
        options = {"val": regression(8), "val_check_interval": 19}
        return [fit(world, PLANS[name], kind(network), 24, **options) for kind in (Clamps, Swaps, DecaysByHand)]

    watched = results()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Rollbacks, "look", lambda *_, **__: None)
        return [torch.equal(one, other) for one, other in zip(watched, results(), strict=True)]


@pytest.mark.parametrize("name", ["fast_gossip", "low rung"])
def test_constraints_and_swaps_for_a_validation_are_no_writes(name, ranks):
    assert ranks(with_and_without_the_watch, 2, name) == [[True] * 3] * 2


def plain_loop(world, name):
    """A NaN at step 3 is skipped, and the weights are reset after step 9."""
    module = Regressor(network)
    optimizer = module.configure_optimizers()
    run = dopt.attach(module.net, optimizer, PLANS[name])
    shares_gradients = PLANS[name].syncs[0].what.slot == "gradients"
    for step, batch in enumerate(regression(4 * 18, seed=world.rank), 1):
        optimizer.zero_grad()
        is_bad = shares_gradients and (step, world.rank) == (3, 1)
        (module.loss(batch) * (torch.nan if is_bad else step <= 9)).backward()
        run.sync_gradients()
        if nn.utils.clip_grad_norm_(module.parameters(), 1.0).isfinite():
            optimizer.step()
        if step == 9:
            trained = flat(module)
            write(module)
    run.finish()
    return trained, float((flat(module) - 0.25).abs().max())


@pytest.mark.parametrize("name", ["fast_gossip", "low rung"])
def test_a_plain_loop_may_skip_and_reset(name, ranks):
    (one, distance), (other, _) = ranks(plain_loop, 2, name)
    assert distance < 1e-6
    assert torch.equal(one, other) or name == "fast_gossip"


class Guarded(Regressor):
    """Rank 1 has a bad loss at step 5. The guard drops gradients that are too large or not finite."""

    def __init__(self, factor, guards=True):
        super().__init__(network)
        self.factor, self.guards, self.dropped = factor, guards, []

    def training_step(self, batch, _):
        return self.loss(batch) * (self.factor if (self.global_step, self.global_rank) == (5, 1) else 1.0)

    def on_before_optimizer_step(self, optimizer):
        if self.guards and not torch.stack([p.grad.norm() for p in self.parameters()]).norm() < 50:
            self.dropped.append(self.global_step)
            optimizer.zero_grad()


def guarded(world, name, factor):
    module = Guarded(factor)
    weights = fit(world, plans.demo(2, 4) if name == "demo" else PLANS[name], module, 12)
    return module.dropped, weights


@pytest.mark.smoke
@pytest.mark.parametrize(("name", "factor"), [("low rung", 1e4), ("low rung", torch.nan), ("demo", torch.nan)])
def test_a_guard_drops_one_step_on_all_ranks(name, factor, ranks):
    (dropped, weights), (others, other_weights) = ranks(guarded, 2, name, factor)
    assert dropped == others == [5]
    assert torch.equal(weights, other_weights)


def unguarded(world, name):
    module = Guarded(torch.nan, guards=False)
    with pytest.raises(FloatingPointError) as error:
        fit(world, plans.demo(2, 4) if name == "demo" else PLANS[name], module, 12)
    return str(error.value), bool(flat(module).isfinite().all())


@pytest.mark.parametrize("name", ["outer step", "demo"])
def test_a_step_along_a_nan_is_refused_with_advice_that_any_strategy_can_follow(name, ranks):
    for message, is_finite in ranks(unguarded, 2, name):
        assert is_finite
        assert message.startswith("step 6, sync 'gradients': the gradients of rank(s) 1 are not finite")
        assert "on_before_optimizer_step" in message
        assert "Plan(" not in message
