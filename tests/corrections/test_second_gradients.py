"""Gradient regularization, variance reduction and the proxy, against closed forms; and each under a Trainer."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from torch import nn

from lightning_dopt import Every, Plan, ReplicaStrategy, Ring, Simulation, Sync, plans
from lightning_dopt.compress import GaussianNoise
from lightning_dopt.corrections import SAM, GradientRegularization, Prox, ProxyGradient, VarianceReduction
from lightning_dopt.topology import Lazy
from tests.support.problems import p2, sgd
from tests.support.trainer_tools import Regressor, Trace, flat, on_ranks, regression, shares, trainer

MEAN = Sync(what="gradients")


@pytest.mark.parametrize("eps", [0.3, -0.05])
def test_regularization_on_a_quadratic_adds_the_hessian_times_the_gradient(eps):
    problem, start = p2(), torch.ones(5, dtype=torch.float64)
    own = torch.stack([problem.gradient(rank, start) for rank in range(8)])

    def step(*syncs):
        plan = Plan([*syncs, MEAN], [GradientRegularization(0.2, eps)])
        return start - problem.simulate(plan, 1.0, start).run(1).stacked()[0]

    torch.testing.assert_close(step(), (own + 0.2 * (problem.A @ own[..., None])[..., 0]).mean(0))
    torch.testing.assert_close(step(Sync(what="reference")), own.mean(0) + 0.2 * problem.A.mean(0) @ own.mean(0))


@pytest.mark.slow
def test_variance_reduction_with_full_batches_is_the_gradient():
    reduced = p2().simulate(plans.robust_tracking(variance_reduction=0.1), 0.05).run(10)
    torch.testing.assert_close(reduced.stacked(), p2().simulate(plans.robust_tracking(), 0.05).run(10).stacked())


def test_variance_reduction_with_weights_one_over_t_averages_all_noise():
    noise, seen = torch.randn(7, 3, dtype=torch.float64), []

    def backward(rank, parameters, step):
        parameters["x"].grad = 2 * parameters["x"].detach() + noise[step - 1]

    plan = Plan([], [VarianceReduction(1.0, offset=1.0)])
    run = Simulation(plan, 1, lambda rank: {"x": torch.ones(3, dtype=torch.float64)}, backward, sgd(0.1))
    for _ in noise:
        before = run.stacked()[0].clone()
        seen.append((before - run.run(1).stacked()[0]) / 0.1 - 2 * before)
    torch.testing.assert_close(torch.stack(seen), noise.cumsum(0) / torch.arange(1, 8)[:, None])


def test_a_step_with_a_first_gradient_that_is_not_finite_is_skipped():
    factors = iter([1.0, 1.0, torch.nan, 1.0, 1.0, 1.0])

    def backward(rank, parameters, step):
        parameters["x"].grad = parameters["x"].detach() * next(factors)

    plan = Plan([MEAN], [VarianceReduction()], on_nonfinite="skip")
    with pytest.warns(UserWarning, match="the step is skipped"):
        run = Simulation(plan, 1, lambda rank: {"x": torch.ones(1)}, backward, sgd(0.5)).run(3)
    assert run.stacked().item() == pytest.approx(0.25)


def test_a_round_on_the_proxy_is_a_preconditioned_step():
    problem, x = p2(), torch.ones(5, dtype=torch.float64)
    run = problem.simulate(plans.proxy_prox(40, eta=0.25), 0.17, x, n=2)
    inverse = torch.linalg.inv(problem.A[:2] + torch.eye(5) / 0.25).mean(0)
    for _ in range(2):
        x = x - inverse @ (problem.gradient(0, x) + problem.gradient(1, x)) / 2
        torch.testing.assert_close(run.run(40).stacked(), x.expand(2, 5))
    assert run.bytes == [2 * 2 * 5 * 8] * 2


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: GradientRegularization(0.1, 0), "needs a step"),
        (lambda: Plan([MEAN], [Prox(0.1), VarianceReduction()]), "put it before Prox"),
        (lambda: Plan([MEAN], [VarianceReduction(), SAM()]), "use one of them"),
        (lambda: Plan([Sync(Every(2), "reference")], [GradientRegularization(0.1, 0.1)]), "in every step"),
        (lambda: Plan([Sync(Every(2), "reference")], [ProxyGradient()]), "due at step 1"),
        (lambda: Plan([Sync(what="reference", topology=Ring())], [ProxyGradient()]).check(5), "mean of all"),
    ],
)
def test_refusals(make, words):
    with pytest.raises(ValueError, match=words):
        make()


def dropping():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))


class Penalized(Regressor):
    """The penalty by a second derivative."""

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        gradients = torch.autograd.grad(loss, list(self.parameters()), create_graph=True)
        return loss + 0.1 / 2 * sum(g.square().sum() for g in gradients)


class TwoLosses(Regressor):
    """The proxy is a parabola, with which a round has a closed form."""

    def training_step(self, batch, batch_idx):
        if ProxyGradient.true_loss_due(self.trainer.strategy.engine):
            return self.loss(batch)
        return sum((p - 3).square().sum() for p in self.parameters())


RESUMED = [
    Plan([Sync(Every(2))], [GradientRegularization(0.1, 0.1)]),
    plans.robust_tracking(Lazy(Ring()), GaussianNoise(0.01), variance_reduction=0.3),
    plans.proxy_prox(3),
    plans.dilocox(2, 3, window=1, outer_momentum=0.3, rule="paper"),
    plans.robust_admm(2, 1.0, 0.5, False, GaussianNoise(0.01), GaussianNoise(0.01)),
    plans.robust_admm(3, 1.0, 0.5, True, GaussianNoise(0.01), GaussianNoise(0.01)),
]


@pytest.mark.slow
def test_under_a_trainer_on_two_ranks(tmp_path):
    def fit(strategy, module, steps=4, path=None, callbacks=(), **options):
        torch.manual_seed(3)
        fitter = trainer(strategy, max_steps=steps, callbacks=list(callbacks), **options)
        fitter.fit(module, regression(), regression(8, seed=5), ckpt_path=path)
        return flat(module)

    def job(rank):
        exact = {"precision": "64-true"}
        penalty = Plan([MEAN], [GradientRegularization(0.1, 1e-6)])
        found = fit(ReplicaStrategy(plan=penalty), Regressor(dropping), **exact)
        torch.testing.assert_close(found, fit("ddp", Penalized(dropping), **exact), atol=1e-6, rtol=0)

        start = Regressor()
        sum(start.loss(shares(regression(), k)[0]) for k in range(2)).div(2).backward()
        gradient = torch.cat([p.grad.flatten() for p in start.parameters()])
        found = fit(ReplicaStrategy(plan=plans.proxy_prox(3, eta=0.5)), TwoLosses(), 3)
        torch.testing.assert_close(found, flat(start) - gradient * (1 - 0.6**3) / 4, atol=1e-6, rtol=0)

        for k, plan in enumerate(RESUMED):
            whole, rest = Trace(), Trace()
            saving = ModelCheckpoint(tmp_path / str(k), "{step}", every_n_train_steps=4, save_top_k=-1)
            end = fit(ReplicaStrategy(plan=plan), Regressor(dropping), 7, None, [whole, saving])
            again = fit(ReplicaStrategy(plan=plan), Regressor(dropping), 7, tmp_path / str(k) / "step=4.ckpt", [rest])
            assert torch.equal(rest.stacked(), whole.stacked()[4:]), plan
            assert torch.equal(again, end), plan

        scaled = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
        with pytest.raises(ValueError, match="GradientRegularization needs gradients without a loss scale"):
            fit(ReplicaStrategy(plan=penalty), Regressor(), plugins=[scaled])

    on_ranks(job)
