"""Nothing leaves a rank unless it was clipped, noised and counted."""

from __future__ import annotations

import math
import warnings
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import (
    EarlyStopping,
    GradientAccumulationScheduler,
    LearningRateFinder,
    ModelCheckpoint,
)
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.utils.checkpoint import checkpoint
from torch.utils.data import BatchSampler, DataLoader, Subset, WeightedRandomSampler
from torchmetrics import MeanMetric

import lightning_dopt as dopt
from lightning_dopt import lowrank
from lightning_dopt.callbacks import CommReport, DifferentialPrivacy, GradientReport, LocalLearning, LowRank
from lightning_dopt.data import PartitionSampler
from lightning_dopt.privacy.sampling import Sampling
from tests.support.private_fits import OFF, Still, poisson, run, spent
from tests.support.trainer_tools import Regressor, counted_calls, flat, on_ranks, quiet, regression, trainer

quiet()


def private(**options: Any) -> DifferentialPrivacy:
    return DifferentialPrivacy(**{"delta": 1e-3, "at_once": 1} | options)


def with_hook(name: str, action: Any, base: type = Regressor) -> Any:
    """A module with a buffer, which calls ``action(module, x)`` in a hook with the inputs of its latest batch."""

    class Module(base):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("center", torch.zeros(4))
            self.x = torch.ones(1, 4)

        def loss(self, batch: Any) -> Tensor:
            self.x = batch[0]
            return super().loss(batch)

    def hook(self: Any, *args: Any) -> Any:
        result = getattr(base, name)(self, *args)
        if self.global_step >= 2:  # not in the first step, where a single check would look
            action(self, self.x)
        return result

    setattr(Module, name, hook)
    return Module()


def keep_mean(module: Any, x: Tensor) -> None:
    module.center.data.lerp_(x.mean(0), 0.1)


def write_weight(module: Any, x: Tensor) -> None:
    module.net[0].weight.data[0] += 1e-3 * x.mean(0)


# ---------------------------------------------------------------------- the model

IN_BATCHES = ["training_step", "on_train_batch_start", "on_train_batch_end"]


@pytest.mark.parametrize("hook", [*IN_BATCHES, "on_after_backward", "on_train_epoch_end", "on_train_end"])
def test_a_buffer_that_changes_is_refused_and_reset(hook: str) -> None:
    module = with_hook(hook, keep_mean)
    with pytest.raises(ValueError, match=r"changes the buffer 'center'.*public=\['center'\]"):
        run(private(), module, max_steps=9)
    assert not module.center.any()


def test_changes_as_small_as_rounding_do_not_add_up() -> None:
    module = with_hook("on_train_batch_end", lambda module, x: module.center.add_(1e-5 * x.mean(0).tanh()))
    module.center.fill_(1.0)
    run(private(), module)
    assert torch.equal(module.center, torch.ones(4))


@pytest.mark.parametrize("hook", IN_BATCHES)
def test_a_parameter_that_code_with_a_batch_changes_is_refused(hook: str) -> None:
    with pytest.raises(ValueError, match=r"changes the parameter 'net\.0\.weight'"):
        run(private(), with_hook(hook, write_weight))


def test_no_checkpoint_gets_such_a_parameter(tmp_path: Any) -> None:
    class Writes(Callback):
        def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
            write_weight(module, batch[0])

        def on_exception(self, trainer: Any, *_: Any) -> None:
            trainer.save_checkpoint(tmp_path / "failed.ckpt")

    with pytest.raises(ValueError, match="changes the parameter"), pytest.warns(match="is not written"):
        run(private(), savers=[Writes(), ModelCheckpoint(tmp_path, every_n_train_steps=1)])
    assert not list(tmp_path.glob("*.ckpt"))


def test_an_embedding_that_renormalizes_the_rows_of_its_batch_is_refused() -> None:
    module = Regressor(lambda: nn.Embedding(8, 1, max_norm=0.01))
    with pytest.raises(ValueError, match=r"training_step changes the parameter 'net\.weight'"):
        run(private(), module, DataLoader([(torch.tensor(k), torch.ones(1)) for k in range(8)], 4))


def test_the_user_can_vouch_for_a_tensor() -> None:
    module = with_hook("on_train_batch_end", lambda module, _: module.center.add_(1.0))
    run(private(public=["cent*"]), module)
    assert module.center.tolist() == [5.0] * 4


@pytest.mark.slow
def test_relora_merges_its_adapters() -> None:
    def merged(callback: DifferentialPrivacy | None) -> Tensor:
        torch.manual_seed(0)
        module = Regressor(lambda: nn.Sequential(nn.Sequential(nn.Linear(4, 4)), nn.Sequential(nn.Linear(4, 4))))
        run(callback, module, savers=[LowRank(1, lowrank.ReLoRA(1.0, every=2), blocks="net", targets=["0"])])
        return flat(module)

    torch.testing.assert_close(merged(private(**OFF)), merged(None), rtol=1e-5, atol=1e-6)


# ---------------------------------------------------------------------- gradients


class Checkpointed(Regressor):
    def __init__(self, reentrant: bool, reaches: bool = True) -> None:
        super().__init__()
        self.reentrant, self.reaches = reentrant, reaches

    def loss(self, batch: Any) -> Tensor:
        x = batch[0].clone().requires_grad_(self.reaches)
        hidden = checkpoint(self.net[:2], x, use_reentrant=self.reentrant)
        return (self.net[2](hidden) - batch[1]).square().mean()


@pytest.mark.slow
@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpointing_changes_nothing(reentrant: bool) -> None:
    options = {"noise_multiplier": 0.0, "max_grad_norm": 0.3}
    torch.testing.assert_close(run(private(**options), Checkpointed(reentrant))[0], run(private(**options))[0])


def test_a_missing_gradient_is_not_zero() -> None:
    class NeedsPairs(Regressor):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return self.loss(batch) if len(batch[0]) > 1 else None

    for module in (Checkpointed(reentrant=True, reaches=False), NeedsPairs()):
        with pytest.raises(ValueError, match=r"'net\.0\.bias' has no gradient from any single sample"):
            run(private(), module)


def test_a_skipped_batch_gets_its_noise() -> None:
    class Skips(Still):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return None if batch_idx % 2 else super().training_step(batch, batch_idx)

    weights, _ = run(private(noise_multiplier=3.0, at_once=8), Skips(), accumulate_grad_batches=2, max_steps=4)
    assert float((weights.diff(dim=0) / 0.1).std()) == pytest.approx(3.0 / 8, rel=0.03)


def test_no_hook_sees_a_sum_without_noise() -> None:
    seen: list[bool] = []
    module = with_hook("on_after_backward", lambda module, _: seen.append(bool(module.net[0].weight.grad.any())))
    run(private(), module, accumulate_grad_batches=2, max_steps=4)
    assert seen == [False, True, False, True]


def test_a_step_cannot_mix_samples_in_place() -> None:
    class Centers(Regressor):
        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            batch[0].sub_(batch[0].mean(0))  # leaves nothing of a single sample
            return self.loss(batch)

    module = Centers()
    before = module.net[0].weight.clone()
    run(private(noise_multiplier=0.0), module)
    assert torch.equal(module.net[0].weight, before)


@pytest.mark.slow
@pytest.mark.parametrize("hook", IN_BATCHES)
def test_a_loss_must_not_read_what_an_attribute_remembers(hook: str) -> None:
    class Centered(Regressor):
        def __init__(self) -> None:
            super().__init__()
            self.mean = torch.zeros(4)

        def loss(self, batch: Any) -> Tensor:
            return super().loss((batch[0] - self.mean, batch[1]))

    def module() -> Any:
        return with_hook(hook, lambda module, x: module.mean.lerp_(x.mean(0), 0.1), Centered)

    with pytest.raises(ValueError, match="the loss reads the attribute 'mean'"):
        run(private(), module())
    run(private(public=["mean"]), module())


def test_an_optimizer_does_not_get_the_loss() -> None:
    losses = []

    class Polyak(torch.optim.SGD):
        def step(self, closure: Any = None) -> None:
            losses.append(float(closure()))

    run(private(), Regressor(optimizer=Polyak), max_steps=2)
    assert [math.isnan(loss) for loss in losses] == [True, True]


@pytest.mark.slow
def test_dropout_leaves_no_trace_in_the_generators() -> None:
    states = []
    for scale in (1, 2):
        torch.manual_seed(0)
        run(private(), with_hook("training_step", lambda _, x, scale=scale: torch.rand(scale)))
        states.append(torch.get_rng_state())
    assert torch.equal(*states)


# ---------------------------------------------------------------------- refusals


class RemovesCallbacks(Callback):
    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        trainer.callbacks = []


class Reloads(Regressor):
    def train_dataloader(self) -> DataLoader:
        loader = regression()
        sampler = WeightedRandomSampler([1.0] * 32, 32)
        return DataLoader(loader.dataset, 4, sampler=sampler) if self.current_epoch else loader


def logging() -> Any:
    return with_hook("training_step", lambda module, x: module.log("mean", x.mean(), on_epoch=True))


SAMPLES = regression().dataset
SAME = regression(16)
REFUSED = {
    "LearningRateFinder trains without callbacks": lambda: {"savers": [LearningRateFinder()]},
    "was removed from the Trainer": lambda: {"savers": [RemovesCallbacks()]},
    "LocalLearning works on the samples": lambda: {"savers": [LocalLearning(cuts=2)]},
    "GradientReport works on the samples": lambda: {"savers": [GradientReport()]},
    "not ZerothOrderStrategy": lambda: {"strategy": dopt.ZerothOrderStrategy()},
    "'net.weight' is lazy": lambda: {"module": Regressor(lambda: nn.LazyLinear(1))},
    "two passes on one batch": lambda: {"module": Regressor(optimizer=torch.optim.LBFGS)},
    "each batch of a PoissonSampler is a step": lambda: {
        "data": poisson(),
        "savers": [GradientAccumulationScheduler({1: 2})],
    },
    "a gradient without clipping and noise reaches": lambda: {
        "module": with_hook("on_before_backward", lambda module, x: module.net(x).sum().backward())
    },
    "WeightedRandomSampler may use a sample twice": lambda: {
        "data": DataLoader(SAMPLES, batch_sampler=BatchSampler(WeightedRandomSampler([1.0] * 32, 32), 4, False))
    },
    "holds a sample twice": lambda: {"data": DataLoader(SAMPLES + Subset(SAMPLES, [3]), 4)},
    "a batch of 4 samples has tensors of length 3": lambda: {
        "data": DataLoader(SAMPLES, 4, collate_fn=lambda rows: torch.utils.data.default_collate(rows[1:]))
    },
    "checkpoints would hold the metric 'trained'": lambda: {"module": Logs(persistent=True)},
    "EarlyStopping follows 'mean_epoch'": lambda: {"module": logging(), "savers": [EarlyStopping("mean_epoch")]},
}


@pytest.mark.parametrize("reason", REFUSED)
def test_refusals(reason: str) -> None:
    with pytest.raises(ValueError, match=reason) as error:
        run(private(), **REFUSED[reason]())
    assert "\n" not in str(error.value)


@pytest.mark.slow
def test_a_trainer_is_left_as_it_was_and_fits_again() -> None:
    callback, module = private(), Regressor()
    fitted = trainer("auto", 1, callbacks=[callback], max_steps=2)
    for steps in (2, 4):
        fitted.fit_loop.epoch_loop.max_steps = steps
        fitted.fit(module, regression())
        assert not {"training_step", "reduce", "teardown"} & {*vars(fitted.strategy), *vars(module)}
    assert callback.budget.history == [[1.0, 1.0, 2]]  # the loader has begun again


def test_a_reloaded_loader_is_checked() -> None:
    fitted = trainer("auto", 1, callbacks=[private()], max_epochs=2, reload_dataloaders_every_n_epochs=1)
    with pytest.raises(ValueError, match="WeightedRandomSampler may use a sample twice"):
        fitted.fit(Reloads())
    assert fitted.global_step == 8


# ---------------------------------------------------------------------- sampling


def test_a_known_seed_counts_as_no_sampling() -> None:
    callback = private(noise_multiplier=2.0, at_once=32)
    with pytest.warns(match=r"PoissonSampler\(seed=...\)"):
        run(callback, data=poisson(seed=3))
    assert callback.epsilon == pytest.approx(spent(2.0, 1.0, 6, 1e-3))


@pytest.mark.slow
def test_noise_from_a_seed_protects_nothing() -> None:
    data, callback = poisson(), private(noise_multiplier=2.0, at_once=32, seed=1)
    with pytest.warns(match="can subtract the noise"):
        metrics = run(callback, data=data)[1].callback_metrics
    assert callback.epsilon == metrics["privacy/epsilon"] == math.inf
    assert float(metrics["privacy/nominal_epsilon"]) == pytest.approx(spent(2.0, data.sampler.rate, 6, 1e-3))


def test_no_two_passes_of_a_private_run_draw_the_same_batches() -> None:
    data = poisson()
    sampler = data.sampler
    assert list(sampler) == list(sampler)  # outside a private run
    run(private(at_once=32), data=data, max_steps=1)
    passes = set()
    for _ in range(3):
        torch.manual_seed(0)
        passes.add(tuple(sampler))
    assert len(passes) == 3


@pytest.mark.parametrize("length", [7, 10, 25])
def test_a_part_that_wraps_around_counts_each_sample_once_in_an_epoch(length: int) -> None:
    sampler = PartitionSampler(range(10), length=length)
    loader = DataLoader(range(10), 4, sampler=sampler)
    sampling = Sampling([loader])
    for epoch in range(6):
        sampler.set_epoch(epoch)
        used = [int(batch[k]) for index, batch in enumerate(loader) for k in sampling.used(index, len(batch))[0]]
        assert sorted(used) == sorted(set(sampler))


# ---------------------------------------------------------------------- messages


class Logs(Regressor):
    """Logs its rank, as a value and by a metric."""

    def __init__(self, persistent: bool = False) -> None:
        super().__init__()
        self.trained, self.validated = MeanMetric(), MeanMetric()
        self.trained.persistent(persistent)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.log("train", float(self.global_rank), sync_dist=True, on_step=True, on_epoch=True)
        self.trained.update(float(self.global_rank))
        return self.loss(batch)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val", float(self.global_rank), sync_dist=True)
        self.validated.update(float(self.global_rank))

    def on_validation_epoch_end(self) -> None:
        self.log_dict({"train metric": self.trained.compute(), "val metric": self.validated.compute()})


class Gathers(Regressor):
    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.all_gather(batch[0])


class Clamps(Regressor):
    def on_train_epoch_start(self) -> None:
        self.net[0].weight.data.clamp_(-0.3, 0.3)


@pytest.mark.slow
def test_messages_of_two_ranks(tmp_path: Any) -> None:
    sends = {
        "all_gather": lambda module, x: module.all_gather(x),
        "reduce": lambda module, x: module.trainer.strategy.reduce(x.clone()),
        "broadcast": lambda module, x: module.trainer.strategy.broadcast(x.tolist()),
        "torch": lambda module, x: dist.all_reduce(x.clone()),
        "objects": lambda module, x: dist.all_gather_object([None, None], x),
    }

    def job(rank: int) -> None:
        def fit(strategy: str, module: Any, val: Any = None, more: Any = (), **options: Any) -> dict[str, float]:
            fitted = trainer(strategy, callbacks=[private(**options), *more], max_epochs=2)
            fitted.fit(module, regression(16) if val is not SAME else SAME, val)
            return {name: float(value) for name, value in fitted.callback_metrics.items()}

        methods = dict(vars(dist.ProcessGroup))
        public = {"private_validation": False}
        for strategy in ("ddp", "slow_link"):
            with warnings.catch_warnings(record=True) as warned:
                warnings.simplefilter("always")
                more = [CommReport(), ModelCheckpoint(tmp_path, monitor="val")]
                logged = fit(strategy, Logs(), regression(8, seed=1), more, **public)
            assert [logged[name] for name in ("train_step", "train_epoch", "train metric")] == [rank] * 3
            assert logged["val"] == logged["val metric"] == 0.5
            assert rank or any("self.log('train', sync_dist=True) could reveal" in str(w.message) for w in warned)
            for val, options in ((SAME, public), (regression(8, seed=1), {})):
                logged = fit(strategy, Logs(), val, **options)
                assert logged["val"] == logged["val metric"] == rank
            assert fit(strategy, Logs(), public=["train"])["train_epoch"] == 0.5
            with counted_calls() as calls:  # a wrapper of collectives is no sender
                fit(strategy, Clamps())
            assert calls
            fit(strategy, with_hook("on_train_epoch_end", sends["torch"]), public=[f"{__name__}.<lambda>"])
        for name, send in sends.items():
            with pytest.raises(ValueError, match=r"test_gate\.<lambda> sends something to other ranks"):
                fit("ddp", with_hook("on_train_epoch_end" if name == "torch" else "on_train_batch_end", send))
        with pytest.raises(ValueError, match="ModelCheckpoint follows 'val'"):
            fit("ddp", Logs(), SAME, [ModelCheckpoint(tmp_path, monitor="val")], **public)
        checking = {"max_steps": 1, "num_sanity_val_steps": 1, "limit_val_batches": 1, "val_check_interval": 1}
        trainer("ddp", callbacks=[private(**public)], **checking).fit(Gathers(), SAME, regression(seed=1))
        fitted = trainer("ddp", callbacks=[private(**public)], **checking)
        with pytest.raises(ValueError, match="validation_step sends something"):
            fitted.fit(Gathers(), SAME, SAME)
        assert fitted.global_step == 0
        assert vars(dist.ProcessGroup).keys() == methods.keys()
        assert all(vars(dist.ProcessGroup)[name] is method for name, method in methods.items())

    on_ranks(job, timeout=200)


@pytest.mark.slow
def test_options_of_stock_ddp() -> None:
    def job(rank: int) -> None:
        plain = run(None, strategy="ddp", devices=2, max_steps=3)[0]
        for options in (
            {"static_graph": True},
            {"find_unused_parameters": True},
            {"gradient_as_bucket_view": True},
            {"ddp_comm_hook": allreduce_hook},
        ):
            weights = run(private(**OFF), strategy=DDPStrategy(**options), devices=2, max_steps=3)[0]
            torch.testing.assert_close(weights, plain, rtol=1e-5, atol=1e-6)

    on_ranks(job, timeout=200)
