"""Pooled rounds are minibatch training with Muon and Adam, however the data are divided between the machines."""

import math
import warnings
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from lightning.pytorch import seed_everything
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt.comm import lockstep
from lightning_dopt.errors import RefusalError
from lightning_dopt.sites.model import read_model
from tests.support.hosted_scripts import findings, hosted
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

slow = pytest.mark.slow
RATE, DECAY, CLASSES = 0.01, 0.1, 8
ADAMW = partial(torch.optim.AdamW, lr=RATE, weight_decay=DECAY)
EXACT = partial(dopt.plans.pooled, 4, fragments=1, overlap=0, codec="identity")
CENTERS = torch.randn(CLASSES, 64, generator=torch.Generator().manual_seed(0)) / 3
SORTED = torch.arange(32)
SHUFFLED = SORTED.view(-1, 4).T.flatten()


def start(_=0):
    draw = partial(torch.randn, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    return {"hidden": draw(32, 64) / 8, "bias": draw(32) / 8, "last": draw(CLASSES, 32) / 8}


def loss(weights, step, rows=SORTED):
    labels = SORTED // 4
    inputs = CENTERS[labels].double() + torch.randn(32, 64, generator=torch.Generator().manual_seed(step))
    hidden = (inputs[rows] @ weights["hidden"].T + weights["bias"]).relu()
    return nn.functional.cross_entropy(hidden @ weights["last"].T, labels[rows])


def simulated(plan, ranks=4, order=SORTED, optimizer=ADAMW, init=start, clip=math.inf):
    def backward(rank, weights, step):
        rows = torch.randperm(32, generator=torch.Generator().manual_seed(-step)) if order is None else order
        loss(weights, step, rows.chunk(ranks)[rank]).backward()
        nn.utils.clip_grad_norm_(weights.values(), clip)

    return dopt.Simulation(plan, ranks, init, backward, optimizer)


@pytest.mark.parametrize(
    ("table", "bound"), [(None, 0.8), ("last", 0.8), (None, 0.05)], ids=["plain", "table", "bound"]
)
def test_it_equals_muon_and_adam_on_the_batches_of_a_round(table, bound):
    weights = {name: weight.requires_grad_() for name, weight in start().items()}
    first, second = dict.fromkeys(weights, 0.0), dict.fromkeys(weights, 0.0)
    for turn in range(1, 4):
        total = sum(loss(weights, 4 * turn - back) for back in range(4)) / 4
        for name, gradient in zip(weights, torch.autograd.grad(total, list(weights.values())), strict=True):
            first[name] = 0.6 * first[name] + 0.4 * gradient
            direction = 0.6 * first[name] + 0.4 * gradient
            size = 2 * RATE
            if name in ("bias", table):
                second[name] = 0.9 * second[name] + 0.1 * gradient**2
                step = 2 * direction / (1 - 0.6 ** (turn + 1)) / ((second[name] / (1 - 0.9**turn)).sqrt() + 1e-8)
            else:
                left, values, right = torch.linalg.svd(direction / direction.norm(), full_matrices=False)
                for _ in range(5):
                    values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
                step = left * values @ right * max(direction.shape) ** 0.5
                size = min(size, bound / direction.shape[1] ** 0.5)
            weights[name].data = math.exp(-4 * RATE * DECAY) * weights[name].data - size * step

    plan = dopt.plans.slow_link(4, fragments=1, overlap=0, codec="identity", outer=dopt.outer.Pooled(bound=bound))
    engines = partial(dopt.Engine, roles={table: "table"} if table else {})
    with mock.patch("lightning_dopt.engine.simulate.Engine", engines):
        run = simulated(plan)
    torch.testing.assert_close(run.run(12).replicas, [weights] * 4)


def test_a_step_that_one_rank_skips_is_left_out_of_its_mean_only():
    def trained(skips):
        def backward(rank, weights, step):
            weights["bias"].grad = torch.full((32,), 1.0 - 1.9 * rank, dtype=torch.float64)

        run = dopt.Simulation(EXACT(), 2, start, backward, ADAMW)
        for step in range(4):
            for rank, optimizer in enumerate(run.optimizers):
                backward(rank, run.replicas[rank], step)
                # A scaler that finds an overflow does not call the optimizer.
                if not (skips and rank == 0 and step == 1):
                    optimizer.step()
            lockstep([engine.after_step() for engine in run.engines])
        return run.replicas[0]["bias"]

    assert (trained(False) < start()["bias"] * math.exp(-4 * RATE * DECAY)).all()
    torch.testing.assert_close(trained(True), trained(False))


@pytest.mark.parametrize(
    ("ranks", "order", "within"), [(4, SORTED, 1), (4, SHUFFLED, 1), (2, SORTED, 1), (4, SORTED, 2)]
)
def test_the_result_does_not_depend_on_how_a_batch_is_divided(ranks, order, within):
    plan = partial(EXACT, fragments=2, overlap=1)
    whole, divided = simulated(plan(), 1).run(32), simulated(plan(within=within), ranks, order).run(32)
    assert loss(whole.replicas[0], 99) < 0.8 * loss(start(), 99)
    torch.testing.assert_close(divided.replicas, whole.replicas * ranks)


def test_one_bit_sends_two_singular_directions_and_the_signs_of_the_rest():
    left, values, right = torch.linalg.svd(CENTERS, full_matrices=False)
    strong = left[:, :2] * torch.tensor([100.0, 20.0]) @ right[:2]
    rest = left[:, 2:] * values[2:] @ right[2:]
    error = dopt.compress.LowRankSign().roundtrip(strong + rest) - strong - rest
    assert error.norm().item() == pytest.approx((rest.sign() * rest.abs().mean() - rest).norm().item(), rel=0.02)


@pytest.mark.parametrize("bits", [4, 1])
def test_a_weight_without_a_gradient_stays(bits):
    unused = torch.ones(5, 7, dtype=torch.float64)
    run = simulated(dopt.plans.pooled(2, bits=bits), 2, init=lambda _: {"unused": unused} | start()).run(12)
    assert torch.equal(run.replicas[0]["unused"], unused)


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adadelta, torch.optim.Adam])
def test_a_rate_that_does_not_carry_over_is_demanded(kind):
    with pytest.raises(RefusalError, match=r"PooledStrategy\(lr="):
        simulated(EXACT(), optimizer=partial(kind, lr=1.0))
    given = simulated(EXACT(lr=RATE), optimizer=partial(kind, lr=1.0)).run(8)
    torch.testing.assert_close(
        given.replicas, simulated(EXACT(), optimizer=partial(ADAMW, weight_decay=0)).run(8).replicas
    )


@pytest.mark.parametrize("fused", [False, True])
def test_the_scale_of_the_loss_is_removed_and_an_overflow_is_left_out(fused):
    def trained(scales):
        run = simulated(EXACT(), 1, optimizer=partial(ADAMW, fused=fused))
        (engine,), (optimizer,), (weights,) = run.engines, run.optimizers, run.replicas
        scaler = torch.amp.GradScaler("cpu", enabled=scales)
        for step in range(4):
            optimizer.zero_grad()
            if step != 1 or scales:
                scaler.scale(loss(weights, step) * (math.inf if step == 1 else 1.0)).backward()
            scaler.step(optimizer)
            scaler.update()
            engine.run(engine.after_step())
        return weights

    torch.testing.assert_close(trained(True), trained(False), rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("order", "steps", "is_advised"), [(SORTED, 8, True), (SORTED, 32, False), (SHUFFLED, 8, False)]
)
def test_slow_link_advises_it_for_opposed_classifiers_in_short_rounds(order, steps, is_advised):
    run = simulated(dopt.plans.slow_link(steps), 2, order).run(2 * steps)
    assert ('"pooled"' in run.engines[0].variates.notice) == is_advised


@slow
@pytest.mark.parametrize("clip", [math.inf, 1.0])
def test_gossip_with_adam_names_gradient_tracking_for_different_data_only_and_that_helps(clip):
    def trained(plan, order):
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            run = simulated(plan, 8, order, clip=clip).run(200)
        mean = {name: run.stacked(name).mean(0) for name in start()}
        return sum("tracking" in str(each.message) for each in said), sum(loss(mean, -step) for step in range(20))

    assert trained(dopt.plans.gossip(), None)[0] == 0
    plain, tracked = (
        trained(dopt.plans.gossip(), SORTED),
        trained(dopt.plans.gradient_tracking(codec=dopt.Int8()), SORTED),
    )
    assert (plain[0], tracked[0]) == (1, 0)
    assert tracked[1] < plain[1]


@slow
def test_private_gradients_are_what_it_sends_and_long_rounds_get_a_warning():
    def private(noise):
        module = Regressor(optimizer=adam)
        callback = dopt.callbacks.DifferentialPrivacy(noise_multiplier=noise, max_grad_norm=1.0)
        strategy = dopt.PooledStrategy(1)
        trainer(strategy, max_steps=1, callbacks=[callback]).fit(module, regression())
        (lane,) = strategy.engine.runners[0].lanes
        return max(float(state["momentum_buffer"].norm()) for state in lane.optimizer.state.values())

    def job(rank):
        with warnings.catch_warnings(record=True) as said:
            strategy = dopt.PooledStrategy(link=dopt.Link(ms=500), link_step_seconds=0.1)
            trainer(strategy, max_steps=40).fit(Regressor(optimizer=adam), regression())
        return private(0.5), private(500.0), [str(each.message) for each in said]

    (quiet, noisy, said), _ = on_ranks(job)
    assert noisy > 100 * quiet
    assert any("the link forces rounds" in line for line in said)


@slow
@pytest.mark.parametrize("messages", [{"codec": "identity"}, {"bits": 1}], ids=str)
def test_hosted_machines_take_the_steps_of_fixed_ranks(tmp_path, messages):
    def fit(make, number):
        module = Regressor(lambda: nn.Sequential(nn.Linear(4, 80), nn.Tanh(), nn.Linear(80, 1)), adam)
        make(max_steps=12, limit_val_batches=0).fit(module, iter(list(regression(48, seed=number))))
        return flat(module)

    strategy = partial(dopt.PooledStrategy, 4, fragments=1, overlap=0, **messages)
    fixed, _ = on_ranks(lambda rank: fit(partial(trainer, strategy()), rank))
    for outcome in hosted(lambda machine: fit(partial(machine.trainer, strategy=strategy()), machine.number), tmp_path):
        assert "pooled replaces the update of AdamW" in outcome.said
        torch.testing.assert_close(outcome.result, fixed, rtol=0, atol=1e-5)


def test_fixed_ranks_say_once_that_the_optimizer_is_replaced(monkeypatch):
    said = []
    monkeypatch.setattr("lightning_dopt.strategies.base.driver.rank_zero_info", said.append)
    trainer("pooled", devices=1, max_steps=12, max_epochs=-1).fit(Regressor(optimizer=adam), regression())
    assert sum("replaces the update of AdamW" in line for line in said) == 1


class Classifier(Regressor):
    def loss(self, batch):
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])


@slow
@pytest.mark.parametrize("second", [{"slower": 3}, {"late": 16}, {"crash_at": 40}], ids=str)
def test_hosted_machines_learn_each_others_classes(tmp_path, second):
    def script(machine):
        seed_everything(0)
        labels = torch.arange(2048) % CLASSES
        inputs = CENTERS[labels] + torch.randn(2048, 64) / 2
        own = labels % 2 == machine.number
        module = Classifier(lambda: nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, CLASSES)), ADAMW)
        loader = DataLoader(TensorDataset(inputs[own], labels[own]), 16, shuffle=True)
        machine.trainer(strategy="pooled", max_steps=120, limit_val_batches=0).fit(module, loader)
        return (module.net(inputs).argmax(1) == labels).float().mean(), module.state_dict()

    for outcome in hosted(script, tmp_path, **second):
        accuracy, state = outcome.result
        assert accuracy > 0.95
        assert not findings(outcome)
        torch.testing.assert_close(state, read_model(str(tmp_path / "objects"))["state_dict"], rtol=0, atol=0)


@slow
@pytest.mark.parametrize("is_hosted", [False, True])
@pytest.mark.parametrize("is_endless", [False, True])
def test_a_clamp_after_each_step_works_and_endless_writes_are_refused(tmp_path, is_hosted, is_endless):
    class Writes(Classifier):
        @torch.no_grad()
        def on_train_batch_end(self, *_):
            self.net[0].bias.clamp_(-0.01, 0.01)
            if is_endless:
                self.net[0].bias.neg_()

    def fit(make):
        seed_everything(0)
        labels = torch.arange(2048) % CLASSES
        inputs = CENTERS[labels] + torch.randn(2048, 64) / 2
        module = Writes(lambda: nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, CLASSES)), ADAMW)
        loader = DataLoader(TensorDataset(inputs, labels), 16, shuffle=True)
        with pytest.raises(RefusalError, match="in every round") if is_endless else nullcontext():
            make(strategy="pooled", max_steps=96, max_epochs=-1, limit_val_batches=0).fit(module, loader)
            assert (module.net(inputs).argmax(1) == labels).float().mean() > 0.95

    if is_hosted:
        hosted(lambda machine: fit(machine.trainer), tmp_path)
    else:
        on_ranks(lambda rank: fit(trainer))
