"""Layers freeze and thaw in a plain loop as they do in the Trainer."""

import itertools
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from lightning_dopt import Engine, plans
from lightning_dopt.strategies.base import replica
from tests.loops.jobs import Model
from tests.support.trainer_tools import adam, flat, on_ranks, regression, trainer

STEPS = 24
PLANS = {
    "slow_link": lambda: plans.slow_link(8, fragments=2, overlap=2),
    "diloco": lambda: plans.diloco(4),
    "pooled": lambda: plans.pooled(4),
    "fast_gossip": plans.fast_gossip,
    "compressed_ddp": plans.compressed_ddp,
}


class Freezes(Model):
    """Trains its first layer in the steps that a function names."""

    def __init__(self, trains=lambda _: True):
        super().__init__(optimizer=adam)
        self.trains = trains
        self.first = self.net[0]

    def before(self, step):
        if step and self.trains(step - 1) and not self.trains(step):
            self.frozen = mean_of_ranks(self.first)
        self.first.requires_grad_(self.trains(step))

    def on_train_start(self):
        self.before(0)

    def on_train_batch_end(self, *_):
        self.before(self.global_step)


def mean_of_ranks(layer):
    total = flat(layer)
    dist.all_reduce(total)
    return total / dist.get_world_size()


def batches():
    return list(regression(4 * STEPS, seed=dist.get_rank()))


def backward(model, batch):
    nn.functional.mse_loss(model(batch[0]), batch[1]).backward()


def fitted(model, plan):
    strategy = dopt.ReplicaStrategy(plan=plan)
    fit = trainer(strategy, dist.get_world_size(), max_epochs=1, use_distributed_sampler=False)
    fit.fit(model, DataLoader(batches(), batch_size=None))
    return model


def looped(model, plan):
    optimizer = model.configure_optimizers()
    with dopt.attach(model, optimizer, plan):
        for step, batch in enumerate(batches()):
            model.before(step)
            backward(model, batch)
            optimizer.step()
            optimizer.zero_grad()
    return model


def frozen_layers_stay_still(_):
    for name, plan in PLANS.items():
        for last in (12, 13):
            in_trainer, in_loop = (train(Freezes(last.__gt__), plan()) for train in (fitted, looped))
            assert torch.equal(flat(in_loop), flat(in_trainer)), name
            assert torch.allclose(flat(in_loop.first), in_loop.frozen, atol=1e-6), (name, last)


def thawed_layers_are_trained_together(_):
    for name in ("slow_link", "pooled", "fast_gossip", "compressed_ddp"):
        in_trainer, in_loop = (train(Freezes(lambda step: step > 8), PLANS[name]()) for train in (fitted, looped))
        assert torch.equal(flat(in_loop), flat(in_trainer)), name
        assert not torch.equal(flat(in_loop.first), flat(Freezes().first))


def freezing_for_a_moment_changes_nothing(_):
    def weights(plan, freezes):
        model = Freezes()
        optimizers = [adam(model.first.parameters()), adam(model.net[1:].parameters())]
        with dopt.attach(model, optimizers, plan) as run:
            for step, batch in enumerate(batches()):
                for optimizer in optimizers:
                    own = optimizer.param_groups[0]["params"]
                    model.zero_grad()
                    for weight in model.parameters():
                        weight.requires_grad_(not freezes or any(weight is each for each in own))
                    backward(model, batch)
                    if freezes == "also before the update":
                        model.requires_grad_(False)
                    optimizer.step()
                model.requires_grad_(not freezes)
                if step % 5 == 0:
                    with run.mean_model():
                        pass
        return flat(model)

    for name in ("slow_link", "compressed_ddp"):
        expected = weights(PLANS[name](), freezes="")
        for freezes in ("in turn", "also before the update"):
            assert torch.equal(weights(PLANS[name](), freezes), expected), (name, freezes)


def a_thawed_layer_is_saved_although_it_was_left_out(folder):
    def weights(steps):
        model = Freezes(lambda step: 4 <= step < 10)
        model.before(0)
        optimizer = adam(model.parameters())
        with dopt.attach(model, optimizer, PLANS["slow_link"]()) as run:
            named = model.named_parameters(remove_duplicate=False)
            run.left_out = frozenset(name for name, p in named if not p.requires_grad)
            run.resume(folder / "last.ckpt")
            for step in run.steps(steps):
                model.before(step)
                backward(model, batches()[step])
                optimizer.step()
                optimizer.zero_grad()
                if run.step == 16:
                    run.save(folder / "last.ckpt")
        return flat(model)

    assert torch.equal(weights(STEPS), weights(STEPS))


def ranks_may_freeze_different_layers(_):
    """Both freeze the first layer for long enough to drop it. Then one of them trains it now and then."""
    for name, first in itertools.product(("slow_link", "compressed_ddp"), (0, 3)):
        model = Freezes()
        optimizer = model.configure_optimizers()
        with dopt.attach(model, optimizer, PLANS[name]()) as run:
            for step, batch in enumerate(2 * batches()):
                model.first.requires_grad_(step < first or (step >= STEPS and step % 3 == dist.get_rank() == 0))
                backward(model, batch)
                optimizer.step()
                optimizer.zero_grad()
                if step == STEPS - 1:
                    assert len(run.engine.parameters) == 2
            assert len(run.engine.parameters) == 4
            if name == "compressed_ddp":
                assert torch.equal(mean_of_ranks(model), flat(model))


def a_layer_that_is_frozen_in_turn_costs_few_restarts(_):
    for train in (fitted, looped):
        for overlap in (1, 2):
            with mock.patch.object(Engine, "restart", autospec=True, side_effect=Engine.restart) as restart:
                train(Freezes(lambda step: step % 2 == 0), plans.slow_link(4, fragments=1, overlap=overlap))
            assert restart.call_count <= 4, (train, overlap)


def a_resume_is_exact_with_a_decaying_rate_and_weights_that_each_step_normalizes(folder):
    def weights(plan, path):
        model = Freezes()
        optimizer = model.configure_optimizers()
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
        with dopt.attach(model, optimizer, plan) as run:
            run.resume(path, scheduler=scheduler)
            for step in run.steps(STEPS, scheduler):
                if step == 14 and not path.exists():
                    run.save(path, scheduler=scheduler)
                    dist.barrier()
                if step:
                    model.first.weight.data = nn.functional.normalize(model.first.weight.data)
                backward(model, batches()[step])
                optimizer.step()
                optimizer.zero_grad()
        return flat(model)

    for name, plan in {"qsr": plans.qsr(0.02, 2), "diloco": plans.diloco(4)}.items():
        assert torch.equal(weights(plan, folder / name), weights(plan, folder / name)), name


def an_early_stop_within_the_mean_model_leaves_that(_):
    model = Freezes()
    optimizer = model.configure_optimizers()
    run = dopt.attach(model, optimizer, plans.diloco(8))
    for batch in batches()[:3]:
        backward(model, batch)
        optimizer.step()
    with run.mean_model():
        evaluated = flat(model)
        run.finish()
    assert torch.equal(flat(model), evaluated)


def weights_that_are_loaded_after_a_resume_stay(folder):
    for total in (6, STEPS):
        model = Freezes()
        optimizer = model.configure_optimizers()
        with dopt.attach(model, optimizer, plans.diloco(4)) as run:
            if run.resume(folder / "last.ckpt"):
                model.load_state_dict(Model(seed=7).state_dict(), strict=False)
                optimizer.param_groups[0]["lr"] = 1e-7
            for step in range(run.step, total):
                backward(model, batches()[step])
                optimizer.step()
            run.save(folder / "last.ckpt")
    assert torch.allclose(flat(model), flat(Model(seed=7)), atol=1e-4)


def stale_zeros_of_a_frozen_layer_are_not_sent(_):
    def sent(set_to_none):
        model = Freezes(lambda step: step < 4)
        optimizer = model.configure_optimizers()
        with dopt.attach(model, optimizer, plans.compressed_ddp()) as run:
            for step, batch in enumerate(batches()):
                before = run.ledger.total
                model.before(step)
                backward(model, batch)
                optimizer.step()
                optimizer.zero_grad(set_to_none)
            return run.ledger.total - before

    assert sent(set_to_none=False) == sent(set_to_none=True)


def a_frozen_layer_costs_no_message_of_its_own(_):
    model = Freezes(lambda step: step < 4)
    optimizer = model.configure_optimizers()
    with dopt.attach(model, optimizer, plans.compressed_ddp()) as run:
        for step, batch in enumerate(batches()):
            with mock.patch.object(replica, "average_gradients", side_effect=replica.average_gradients) as average:
                optimizer.zero_grad()
                model.before(step)
                backward(model, batch)
                optimizer.step()
            assert step < 8 or not average.called
        assert len(run.engine.parameters) == 2
    assert all(weight.grad is not None for weight in model.parameters() if weight.requires_grad)


def one_rank_may_thaw_a_layer_within_a_closure(_):
    model = Freezes()
    optimizer = model.configure_optimizers()
    with dopt.attach(model, optimizer, plans.compressed_ddp()):
        for step, batch in enumerate(batches()):

            def closure(step=step, batch=batch):
                model.first.requires_grad_(not 5 <= step < 15 + 3 * dist.get_rank())
                optimizer.zero_grad()
                backward(model, batch)

            optimizer.step(closure)
        assert torch.equal(mean_of_ranks(model), flat(model))


def a_layer_that_thaws_after_the_last_bucket_gets_the_mean(_):
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    inputs = torch.full((4,), 1.0 + dist.get_rank())
    with dopt.attach(model, optimizer, dopt.Plan([dopt.Sync(what=dopt.Gradients(bucket_mb=1e-4))])):
        for step in range(13):

            def closure(step=step):
                model[0].requires_grad_(step < 3)
                optimizer.zero_grad()
                model(inputs).sum().backward()
                if step == 12 and dist.get_rank() == 0:
                    model[0].requires_grad_()(inputs).sum().backward()

            optimizer.step(closure)
        assert torch.equal(mean_of_ranks(model), flat(model))


CASES = [
    a_layer_that_thaws_after_the_last_bucket_gets_the_mean,
    one_rank_may_thaw_a_layer_within_a_closure,
    a_frozen_layer_costs_no_message_of_its_own,
    weights_that_are_loaded_after_a_resume_stay,
    stale_zeros_of_a_frozen_layer_are_not_sent,
    ranks_may_freeze_different_layers,
    a_layer_that_is_frozen_in_turn_costs_few_restarts,
    a_resume_is_exact_with_a_decaying_rate_and_weights_that_each_step_normalizes,
    an_early_stop_within_the_mean_model_leaves_that,
    frozen_layers_stay_still,
    thawed_layers_are_trained_together,
    freezing_for_a_moment_changes_nothing,
    a_thawed_layer_is_saved_although_it_was_left_out,
]


@pytest.mark.parametrize("case", CASES)
def test_on_two_ranks(case, tmp_path):
    on_ranks(lambda _: case(tmp_path), timeout=300)


def test_a_frozen_layer_stays_still_on_one_rank():
    def job(_):
        for train in (fitted, looped):
            model = train(Freezes(lambda step: step < 13), PLANS["diloco"]())
            assert torch.equal(flat(model.first), model.frozen)

    on_ranks(job, 1)
