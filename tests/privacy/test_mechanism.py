"""Differential privacy: clipped samples, noise, an accountant, and a budget that ends training."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler
from torchmetrics import MeanSquaredError

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.callbacks import Diff2, DifferentialPrivacy
from lightning_dopt.data import PoissonSampler
from lightning_dopt.privacy.per_sample import PerSample
from lightning_dopt.privacy.sampling import Sampling
from tests.support.private_fits import OFF, Still, poisson, run, spent
from tests.support.trainer_tools import Regressor, adam, on_ranks, quiet, regression

quiet()


class Odd(Regressor):
    """Tied and frozen weights, a dictionary as output, a metric, lists and attributes that it sets."""

    def __init__(self) -> None:
        super().__init__(lambda: nn.Sequential(nn.Linear(4, 4), nn.GELU(), nn.Linear(4, 4), nn.Linear(4, 1)))
        self.net[2].weight = self.net[0].weight
        self.net[3].bias.requires_grad_(False)
        self.error, self.seen = MeanSquaredError(), []  # type: ignore[var-annotated]

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        x, y = batch
        guess = self.net(x)
        self.log("error", self.error(guess, y))
        self.last = guess
        self.seen.append(guess.detach())
        return {"loss": (guess - y).square().mean()}


# ---------------------------------------------------------------------- gradients


@pytest.mark.parametrize("module", [Regressor, Odd])
@pytest.mark.parametrize("options", [{}, {"accumulate_grad_batches": 3}, {"precision": "64-true"}], ids=str)
def test_no_noise_and_no_bound_is_plain_training(module: Any, options: dict[str, Any]) -> None:
    data = regression(samples=30)  # the last batch is short
    plain, _ = run(None, module(), data, **options)
    private, fitted = run(DifferentialPrivacy(**OFF), module(), data, **options)
    torch.testing.assert_close(private, plain, rtol=1e-5, atol=1e-6)
    if module is Odd:
        assert len(fitted.lightning_module.seen) == fitted.fit_loop.total_batch_idx + 1
        assert "error" in fitted.callback_metrics


def test_autocast() -> None:
    plain, _ = run(None, precision="bf16-mixed")
    private, _ = run(DifferentialPrivacy(**OFF), precision="bf16-mixed")
    torch.testing.assert_close(private, plain, rtol=0.02, atol=2e-3)


def test_a_sample_that_two_ranks_have_counts_once() -> None:
    for rank, used in ((0, [4, 4, 4, 4]), (1, [4, 4, 4, 3])):
        sampling = Sampling([DataLoader(range(31), 4, sampler=DistributedSampler(range(31), 2, rank))])
        assert [sampling.used(batch, 4)[0] for batch in range(4)] == [list(range(k)) for k in used]


def clipped(module: Any, batch: Any, bound: float, at_once: int = 3, since: Any = None) -> Tensor:
    total = PerSample(module, bound, at_once, torch.enable_grad).sum(batch, 0, range(len(batch[0])), 1.0, since, bound)
    return torch.cat([g.reshape(-1) for g in total.values()])


@pytest.mark.parametrize("at_once", [1, 3, 8])
def test_samples_are_clipped_one_by_one(at_once: int) -> None:
    module, batch = Odd(), next(iter(regression(batch=8)))
    expected = 0.0
    for x, y in zip(*batch, strict=True):
        loss = (module.net(x[None]) - y[None]).square().mean()
        grads = torch.autograd.grad(loss, [p for p in module.parameters() if p.requires_grad])
        g = torch.cat([g.reshape(-1) for g in grads])
        expected = expected + g * min(1.0, 0.5 / float(g.norm()))
    torch.testing.assert_close(clipped(module, batch, 0.5, at_once), expected)


@pytest.mark.parametrize("changes", [False, True])
def test_a_sample_moves_the_sum_by_at_most_the_bound(changes: bool) -> None:
    module, (x, y) = Regressor(), next(iter(regression(batch=8)))
    since = {name: 0.9 * p.detach() for name, p in module.named_parameters()} if changes else None
    before = clipped(module, (x[1:], y[1:]), 0.3, since=since)
    for scale in (0.0, 1.0, 1e3, 1e25, math.inf, math.nan):
        extreme = torch.cat([x[:1] * scale, x[1:]]), torch.cat([y[:1] * 1e3, y[1:]])
        assert float((clipped(module, extreme, 0.3, since=since) - before).norm()) <= 0.3 * (1 + 1e-5)


@pytest.mark.slow
def test_noise_has_the_stated_deviation() -> None:
    for accumulate in (1, 3):
        weights, _ = run(DifferentialPrivacy(3.0, 0.5, 1e-3), Still(), accumulate_grad_batches=accumulate, max_steps=4)
        steps = (weights[1:] - weights[:-1]) / 0.1  # of SGD
        expected = 3.0 * 0.5 / (4 * accumulate)
        assert float(steps.std()) == pytest.approx(expected, rel=0.02)
        assert abs(float(torch.corrcoef(steps)[0, 1])) < 0.05


# ---------------------------------------------------------------------- Diff2


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [1, 64])
def test_changes_without_noise_and_bound_add_up_to_the_gradient(at_once: int) -> None:
    plain, _ = run(None, Odd(), regression(batch=32))
    private = DifferentialPrivacy(**OFF, at_once=at_once, estimator=Diff2(math.inf, 0.0, restart_every=4))
    changes, _ = run(private, Odd(), regression(batch=32))
    torch.testing.assert_close(changes, plain, rtol=1e-5, atol=1e-6)


def test_the_noise_of_a_change_follows_the_step() -> None:
    private = DifferentialPrivacy(3.0, 0.5, 1e-3, estimator=Diff2(0.5, 2.0))
    weights, _ = run(private, Still(), regression(batch=32), max_steps=3)
    estimates = (weights[1:] - weights[:-1]) / 0.1  # of SGD
    expected = 2.0 * 0.5 * float((weights[1] - weights[0]).norm()) / 32
    assert float((estimates[1] - estimates[0]).std()) == pytest.approx(expected, rel=0.03)


@pytest.mark.slow
def test_gradients_and_changes_share_one_budget() -> None:
    """Zero-concentrated privacy: a message with noise ``z`` costs ``1 / (2 z^2)``."""
    steps, gradients, rho, share = 12, 3, 0.2, 0.4
    first = math.sqrt(gradients / (2 * rho * share))
    later = math.sqrt((steps - gradients) / (2 * rho * (1 - share)))
    private = DifferentialPrivacy(first, 1.0, 1e-3, estimator=Diff2(0.1, later, restart_every=steps // gradients))
    run(private, data=regression(batch=32), max_steps=steps)
    assert private.epsilon == pytest.approx(spent(1 / math.sqrt(2 * rho), 1.0, 1, 1e-3))


# ---------------------------------------------------------------------- the accountant


def test_published_budgets() -> None:
    assert 0.9 < spent(4.0, 0.01, 10_000) < 1.26  # Abadi et al., section 3.2, with a looser conversion
    assert spent(1.1, 256 / 60_000, 14_063) == pytest.approx(2.60, abs=0.01)  # MNIST, 60 epochs, TensorFlow Privacy


@pytest.mark.parametrize(("noise", "steps"), [(1.0, 1), (5.0, 10), (2.0, 20)])
def test_without_sampling_the_budget_is_that_of_one_gaussian(noise: float, steps: int) -> None:
    """Balle and Wang, "Improving the Gaussian mechanism", theorem 8: the exact delta."""
    epsilon, mu = spent(noise, 1.0, steps), math.sqrt(steps) / noise

    def delta(e: float) -> float:
        return cdf(mu / 2 - e / mu) - math.exp(e) * cdf(-mu / 2 - e / mu)

    def cdf(x: float) -> float:
        return 0.5 * math.erfc(-x / math.sqrt(2))

    assert delta(epsilon) <= 1e-5 < delta(0.85 * epsilon)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, None])
def test_poisson_sampling(seed: int | None) -> None:
    sampler = PoissonSampler(range(100, 500), 64, seed=seed, length=400)
    assert len(sampler) == 448
    times = torch.zeros(400)
    for epoch in range(300):
        sampler.set_epoch(epoch)
        order = torch.tensor(list(sampler)).view(-1, 64) - 100
        for batch, row in enumerate(order):
            assert len(set(row.tolist())) == 64
            times[row[: sampler.drawn(batch)]] += 1
    draws = 300 * 7
    assert float(times.mean()) / draws == pytest.approx(sampler.rate, rel=0.01 if seed else 0.03)  # 6 deviations
    expected = math.sqrt(draws * sampler.rate * (1 - sampler.rate))
    assert float(times.std()) == pytest.approx(expected, rel=0.15 if seed else 0.22)


# ---------------------------------------------------------------------- the budget


@pytest.mark.slow
def test_an_epoch_of_an_ordinary_loader_is_one_step() -> None:
    private = DifferentialPrivacy(2.0, 1.0, 1e-3)
    _, fitted = run(private, max_steps=20)  # 8 batches in an epoch
    assert private.epsilon == pytest.approx(spent(2.0, 1.0, 3, 1e-3))
    assert float(fitted.callback_metrics["privacy/epsilon"]) == pytest.approx(private.epsilon)


@pytest.mark.slow
@pytest.mark.parametrize("sampled", [False, True])
def test_the_budget_ends_training(sampled: bool) -> None:
    data = poisson() if sampled else regression(64)
    rate = data.sampler.rate if sampled else 1.0
    limit = spent(2.0, rate, 5, 1e-3)
    private = DifferentialPrivacy(2.0, 1.0, 1e-3, max_epsilon=limit * (1 + 1e-9))
    _, fitted = run(private, data=data, max_steps=1000)
    assert fitted.global_step == (5 if sampled else 5 * 16)
    assert private.epsilon == pytest.approx(limit)
    with pytest.raises(ValueError, match=r"DifferentialPrivacy\(max_epsilon=.*\): the next step would need"):
        run(private, data=data)


@pytest.mark.slow
@pytest.mark.parametrize(("sampled", "estimator"), [(False, None), (True, None), (True, Diff2(0.1, restart_every=4))])
def test_a_run_with_a_seed_resumes_exactly(sampled: bool, estimator: Diff2 | None, tmp_path: Path) -> None:
    def fit(steps: int, **options: Any) -> tuple[Tensor, DifferentialPrivacy]:
        private = DifferentialPrivacy(1.0, 1.0, 1e-3, seed=7, estimator=estimator)
        strategy = dopt.ReplicaStrategy(plan=plans.local_sgd(sync_every=2))
        saver = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, every_n_train_steps=5)
        data = poisson() if sampled else regression(shuffle=True)
        weights, _ = run(private, data=data, strategy=strategy, max_steps=steps, savers=[saver], **options)
        return weights, private

    torch.manual_seed(0)
    whole, private = fit(12)
    rest, again = fit(12, ckpt=tmp_path / "step=5.ckpt")
    assert torch.equal(rest, whole[5:])
    assert again.budget.count == private.budget.count + (7 if sampled else 2)  # these are sent twice
    main = torch.load(tmp_path / "step=5.ckpt", weights_only=True)
    (state,) = (s for name, s in main["callbacks"].items() if "DifferentialPrivacy" in name)
    assert "secret" not in state
    assert state["history"]


# ---------------------------------------------------------------------- refusals


class Remembers(Regressor):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("centre", torch.zeros(4))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.centre = 0.9 * self.centre + 0.1 * batch[0].mean(0)
        return super().training_step(batch, batch_idx)


class Decides(Regressor):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return super().training_step(batch, batch_idx) * (2.0 if batch[0].mean() > 0 else 1.0)


class Unused(Regressor):
    def __init__(self) -> None:
        super().__init__()
        self.extra = nn.Linear(2, 2)


def weighted() -> DataLoader:
    data = regression().dataset
    return DataLoader(data, sampler=WeightedRandomSampler([1.0] * 32, 32))


def changes(noise: float = 1.0) -> dict[str, Any]:
    return {"estimator": Diff2(1.0, noise)}


REFUSED = {
    r"Diff2\(smoothness=1.0\): needs a PoissonSampler, or all samples in one batch": {"private": changes()},
    "needs torch.optim.SGD, .* not AdamW": {
        "private": changes(),
        "module": lambda: Regressor(optimizer=adam),
        "data": regression(batch=32),
    },
    "steps would grow by their own noise; .* must be below": {"private": changes(1e3), "data": regression(batch=32)},
    "mixes the samples of a batch": {
        "module": lambda: Regressor(lambda: nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)))
    },
    "training_step changes the buffer 'centre'": {"module": Remembers},
    "use at_once=1": {"module": Decides},
    "'extra.bias' has no gradient from any single sample": {"module": Unused},
    "WeightedRandomSampler may use a sample twice": {"data": weighted()},
    "must be below one by the number of samples": {"private": {"delta": 0.1}},
    "each batch of a PoissonSampler is a step": {"data": poisson(), "options": {"accumulate_grad_batches": 2}},
    "batches must consist of tensors, .* got a str": {
        "data": DataLoader([{"x": torch.zeros(4), "name": "a"}] * 8, batch_size=4)
    },
}


@pytest.mark.parametrize("reason", REFUSED)
def test_refusals(reason: str) -> None:
    case: dict[str, Any] = REFUSED[reason]
    private = DifferentialPrivacy(**{"delta": 1e-3} | case.get("private", {}))
    with pytest.raises(ValueError, match=reason) as error:
        run(private, case.get("module", Regressor)(), case.get("data"), **case.get("options", {}))
    assert "\n" not in str(error.value)


@pytest.mark.slow
def test_one_after_the_other_works_for_every_module() -> None:
    plain, _ = run(None, Decides(), regression(batch=1, samples=8))
    private, _ = run(DifferentialPrivacy(**OFF | {"at_once": 1}), Decides(), regression(batch=1, samples=8))
    torch.testing.assert_close(private, plain, rtol=1e-5, atol=1e-6)


# ---------------------------------------------------------------------- ranks


@pytest.mark.slow
def test_two_ranks() -> None:
    def job(rank: int) -> dict[str, Tensor]:
        data = regression(samples=31)

        def fit(strategy: Any, private: DifferentialPrivacy | None, steps: int = 3, data: Any = data) -> Tensor:
            return run(private, data=data, strategy=strategy, devices=2, max_steps=steps)[0]

        def mean() -> Any:
            return dopt.ReplicaStrategy(dopt.Sync(what="gradients"))

        def local() -> Any:
            return dopt.ReplicaStrategy(plan=plans.diloco(sync_every=4), evaluate="local")

        noisy = {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "delta": 1e-3}
        whole = regression(batch=16)
        changes = DifferentialPrivacy(**OFF, estimator=Diff2(math.inf, 0.0))
        with pytest.raises(ValueError, match="which only a ReplicaStrategy saves"):
            fit("ddp", changes, data=whole)
        return {
            "ddp": fit("ddp", None),
            "ddp, whole": fit("ddp", None, data=whole),
            "mean, whole, changes": fit(mean(), changes, data=whole),
            "ddp, off": fit("ddp", DifferentialPrivacy(**OFF)),
            "mean, off": fit(mean(), DifferentialPrivacy(**OFF)),
            "ddp, seed": fit("ddp", DifferentialPrivacy(**noisy, seed=5)),
            "mean, seed": fit(mean(), DifferentialPrivacy(**noisy, seed=5)),
            "mean": fit(mean(), DifferentialPrivacy(**noisy)),
            "local": fit(local(), DifferentialPrivacy(**noisy), 4),
        }

    first, second = on_ranks(job)
    for name in ("ddp, off", "mean, off"):
        torch.testing.assert_close(first[name], first["ddp"], rtol=1e-5, atol=1e-6)
    torch.testing.assert_close(first["mean, whole, changes"], first["ddp, whole"], rtol=1e-5, atol=1e-6)
    torch.testing.assert_close(first["mean, seed"], first["ddp, seed"], rtol=1e-5, atol=1e-6)
    assert all(torch.equal(first[name], second[name]) for name in first if name != "local")
    assert not torch.allclose(first["mean"], first["mean, seed"])
    assert not torch.allclose(first["local"][0], second["local"][0])  # noise and data differ
    torch.testing.assert_close(first["local"][3], second["local"][3])
