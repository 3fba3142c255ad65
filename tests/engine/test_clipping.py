"""The memory of any codec forgets a gradient that the user's code clips or discards, and nothing else."""

import copy

import pytest
import torch
from lightning.pytorch.plugins import MixedPrecision
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.compress import DGC, DIANA, EControl, Phases
from lightning_dopt.engine.gradient_runner import GradientRunner
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

SHAPES = {"a": (40, 24), "b": (24, 40), "bias": (24,)}
AT = 6


def gradients(codec, **options):
    return dopt.Plan([dopt.Sync(what=dopt.Gradients(bucket_mb=0.004), codec=codec, **options)])


PLANS = {
    "low rung": plans.compressed_ddp(dopt.LowRank(2, min_ratio=1.0, bits=4)),
    "adaptive": plans.adaptive_ddp(),
    "powersgd": plans.powersgd(1, dense_steps=2),
    "top-k in buckets": gradients(dopt.ErrorFeedback(dopt.TopK(0.05))),
    "signs in two phases": gradients(dopt.ErrorFeedback(dopt.Sign()), transport="two_phase"),
    "phases": gradients(dopt.ErrorFeedback(Phases([dopt.Int8(), dopt.Sign()], [2]))),
    "machines": plans.compressed_ddp(dopt.Int4()).across_machines(2),
    "factors on machines": plans.compressed_ddp(dopt.LowRank(2, min_ratio=1.0, bits=4)).across_machines(2),
    "ef21": gradients(dopt.EF21(dopt.TopK(0.2))),
    "econtrol": gradients(EControl(dopt.TopK(0.2), 0.05)),
    "diana": gradients(DIANA(dopt.RandK(0.5))),
    "dgc": gradients(DGC(dopt.TopK(0.1), 0.5)),
}


def uses(optimizer):
    optimizer.step()


def norm_of(weights):
    return float(torch.cat([weight.grad.flatten() for weight in weights]).norm())


def clips(optimizer, most=60.0):
    nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], most)
    optimizer.step()


def clips_values(optimizer):
    nn.utils.clip_grad_value_(optimizer.param_groups[0]["params"], 1.0)
    optimizer.step()


def skips(optimizer):
    pass


def clears(optimizer):
    optimizer.zero_grad()
    optimizer.step()


def zeroes(optimizer):
    optimizer.zero_grad(set_to_none=False)
    optimizer.step()


class Run(dopt.Simulation):
    """Rank 1 multiplies its gradient by ``factor(step)``, and ``habit(step)`` takes the step."""

    def __init__(self, plan, factor=lambda _: 1.0, habit=lambda _: uses, dtype=torch.float32):
        def backward(rank, weights, step):
            generator = torch.Generator().manual_seed(1000 * rank + step)
            for weight in weights.values():
                own = torch.randn(weight.shape, generator=generator) * (factor(step) if rank == 1 else 1.0)
                weight.grad = own.to(dtype)

        def zeros(_):
            return {name: torch.zeros(shape, dtype=dtype) for name, shape in SHAPES.items()}

        super().__init__(plan, 4, zeros, backward, lambda weights: torch.optim.SGD(weights, 1e-3))
        self.habit = habit
        self.norms = []
        """Those of the delivered gradients."""

    def _update(self, rank):
        if rank == 0:
            self.norms.append(norm_of(self.replicas[0].values()))
        self.habit(self.engines[rank].step + 1)(self.optimizers[rank])

    def unwatched(self):
        for engine in self.engines:
            engine.clippings = []
        return self

    def large_steps(self):
        usual = max(self.norms[: AT - 1])
        return [step for step, norm in enumerate(self.norms, 1) if norm > 3 * usual]


def spike(step):
    return 1e4 if step == AT else 1.0


@pytest.mark.parametrize("habit", [clips, clips_values, skips, clears, zeroes])
@pytest.mark.parametrize("name", PLANS)
def test_a_spike_that_is_clipped_or_discarded_is_in_one_step_only(name, habit):
    # The first sparse message has nothing of the spike in the bias, so clipping by value meets that in the second.
    steps = [AT, AT + 1] if (name, habit) == ("top-k in buckets", clips_values) else [AT]
    run = Run(PLANS[name], spike, lambda step: habit if step in steps else uses).run(AT + 6)
    assert run.large_steps() == steps
    weights = run.stacked("a")
    assert (weights == weights[0]).all()


@pytest.mark.parametrize("name", PLANS)
def test_without_clipping_a_gradient_of_any_size_is_kept(name):
    assert Run(PLANS[name], spike).run(AT + 3).norms == Run(PLANS[name], spike).unwatched().run(AT + 3).norms


def test_all_of_a_rare_gradient_arrives_in_the_end():
    lossy, exact = (
        Run(plan, spike).run(AT + 60) for plan in (PLANS["low rung"], plans.compressed_ddp(dopt.Identity()))
    )
    assert (lossy.stacked("a") - exact.stacked("a")).norm() < 0.05 * exact.stacked("a").norm()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64])
def test_other_dtypes_keep_and_forget_alike(dtype):
    kept, unwatched = (Run(PLANS["low rung"], spike, dtype=dtype) for _ in range(2))
    assert kept.run(AT + 2).norms == unwatched.unwatched().run(AT + 2).norms
    assert Run(PLANS["low rung"], spike, lambda _: clips, dtype).run(AT + 2).large_steps() == [AT]


@pytest.mark.parametrize("habit", [clips, skips])
@pytest.mark.parametrize("steps", [range(AT, AT + 4), range(AT, 60, 6)])
def test_spikes_in_a_row_and_regular_ones_are_all_forgotten(steps, habit):
    run = Run(
        PLANS["low rung"], lambda step: 1e4 if step in steps else 1.0, lambda step: habit if step in steps else uses
    )
    # The residual of ordinary gradients grows in the first steps.
    assert [step for step, norm in enumerate(run.run(steps[-1] + 3).norms, 1) if norm > 200] == list(steps)


def residual_of(run, name=None):
    fields = run.engines[0].gradients[0][0].fields
    (residual,) = (channel.state.memory["residual"] for channel in run.engines[0].channels("gradients"))
    return residual if name is None else next(field.of(residual) for field in fields if field.name == name)


@pytest.mark.parametrize(
    "habit", [lambda _: lambda optimizer: clips(optimizer, 1.0), lambda step: uses if step % 4 else skips]
)
def test_clipping_in_each_step_and_regular_skips_leave_error_feedback_at_work(habit):
    found, whole = Run(PLANS["low rung"], habit=habit).run(41), Run(PLANS["low rung"]).run(41)
    assert residual_of(found).norm() > 0.9 * residual_of(whole).norm()


def test_a_spike_stands_out_where_each_step_is_clipped():
    run = Run(PLANS["low rung"], spike, lambda _: lambda optimizer: clips(optimizer, 1.0)).run(AT + 6)
    assert run.large_steps() == [AT]


def test_a_tensor_keeps_its_residual_if_only_others_are_discarded():
    def drops_a(optimizer):
        optimizer.param_groups[0]["params"][0].grad = None
        optimizer.step()

    found = Run(PLANS["low rung"], spike, lambda step: drops_a if step == AT else uses).run(AT)
    whole = Run(PLANS["low rung"], spike).run(AT)
    assert residual_of(found, "a").norm() < 1e-4 * residual_of(whole, "a").norm()
    assert torch.equal(residual_of(found, "b"), residual_of(whole, "b"))


@pytest.mark.parametrize("name", ["low rung", "signs in two phases", "phases", "machines", "factors on machines"])
def test_written_weights_lose_their_own_residual_on_any_device(name):
    def delivered(names):
        run = Run(PLANS[name]).run(3)
        for engine in run.engines:
            engine.forget_weights(names)
        run.backward = lambda _, weights, step: [setattr(p, "grad", torch.zeros_like(p)) for p in weights.values()]
        return {key: weight.grad for key, weight in run.run(1).replicas[0].items()}

    assert not any(each.any() for each in delivered(SHAPES).values())
    found = delivered({"b"})
    assert found["a"].any()
    # Signs have no zero, and their blocks span tensors.
    assert not found["b"].any() or name in ("signs in two phases", "phases")


@pytest.mark.parametrize("habit", [lambda optimizer: clips(optimizer, 1.0), skips])
@pytest.mark.parametrize("saved", [AT - 1, AT])
def test_a_resumed_run_continues_exactly(saved, habit):
    def make():
        return Run(PLANS["low rung"], spike, lambda step: habit if step > 2 and step != AT + 1 else uses)

    first, resumed = make().run(saved), make()
    for engine, earlier in zip(resumed.engines, first.engines, strict=True):
        engine.load_state_dict(copy.deepcopy(earlier.state_dict()))
    assert resumed.run(3).norms == make().run(saved + 3).norms[saved:]


def test_a_state_of_an_earlier_release_still_forgets():
    first, resumed = (Run(PLANS["low rung"], spike, lambda _: clips) for _ in range(2))
    for engine, earlier in zip(resumed.engines, first.run(AT - 1).engines, strict=True):
        state = copy.deepcopy(earlier.state_dict())
        del state["clipping_0"]
        engine.load_state_dict(state | {"gradient_norms": {"0.0": (1.0, False, 1.0)}})
    resumed.norms = first.norms
    assert resumed.run(4).large_steps() == [AT]


# ---------------------------------------------------------------------- in a Trainer and in a plain loop

RUNG = dopt.LowRank(1, min_ratio=1.0, bits=4)


class Spiky(Regressor):
    """One batch of rank 1 has a huge loss."""

    def __init__(self, fused=False):
        super().__init__(optimizer=lambda weights: torch.optim.Adam(weights, 0.01, fused=fused))
        self.large = 0

    def training_step(self, batch, index):
        return self.loss(batch) * (1e3 if (self.trainer.fit_loop.total_batch_idx, self.global_rank) == (AT, 1) else 1)

    def on_after_backward(self):
        """Without any hook, the gradients would not be compared."""

    def is_large(self):
        is_large = norm_of(self.parameters()) > 20
        self.large += is_large
        return is_large


class Counts(Spiky):
    def configure_gradient_clipping(self, *args, **options):
        self.is_large()
        super().configure_gradient_clipping(*args, **options)


class Skips(Spiky):
    def optimizer_step(self, epoch, index, optimizer, closure):
        closure()
        if not self.is_large():
            optimizer.optimizer.step()


class Carries(Spiky):
    """Steps in each second batch, and keeps the gradients of the other."""

    def optimizer_step(self, epoch, index, optimizer, closure):
        optimizer.step(closure) if index % 2 else closure()

    def optimizer_zero_grad(self, epoch, index, optimizer):
        if index % 2 == 0:
            optimizer.zero_grad()


class ByHand(Spiky):
    def optimizer_step(self, epoch, index, optimizer, closure):
        closure()
        for weight in self.parameters():
            weight.data.sub_(weight.grad, alpha=1e-5)


class Manual(Spiky):
    def __init__(self, most):
        super().__init__()
        self.automatic_optimization = False
        self.most = most

    def training_step(self, batch, index):
        self.manual_backward(super().training_step(batch, index))
        if index % 2:
            self.is_large()
            nn.utils.clip_grad_norm_(self.parameters(), self.most)
            self.optimizers().step()
            self.optimizers().zero_grad()


def scaled():
    # The spike overflows, and the scale then falls.
    return {"plugins": MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 2.0**10, growth_interval=3))}


def fitted(module, **options):
    trainer(dopt.CompressedDDPStrategy(RUNG), max_epochs=1, **options).fit(module, regression(160))
    return module


def looped(habit):
    module = Spiky()
    optimizer = module.configure_optimizers()
    run = dopt.attach(module, optimizer, plans.compressed_ddp(RUNG))
    for step, batch in enumerate(regression(64, seed=torch.distributed.get_rank())):
        optimizer.zero_grad()
        (module.loss(batch) * (1e3 if step == AT else 1)).backward()
        run.sync_gradients()
        habit(optimizer) if module.is_large() else optimizer.step()
    run.finish()
    return module


@pytest.mark.slow
def test_each_way_to_clip_or_skip_costs_one_step():
    def job(rank):
        modules = [
            fitted(Counts(), gradient_clip_val=1.0),
            fitted(Counts(), gradient_clip_val=1.0, accumulate_grad_batches=2),
            fitted(Counts(), gradient_clip_val=0.5, gradient_clip_algorithm="value"),
            fitted(Skips()),
            fitted(Manual(1.0)),
            looped(lambda optimizer: clips(optimizer, 1.0)),
            looped(skips),
        ]
        return [module.large for module in modules], [flat(module).tolist() for module in modules]

    first, second = on_ranks(job)
    assert first == second
    assert first[0] == [1] * 7


@pytest.mark.slow
def test_no_other_habit_loses_any_residual(monkeypatch):
    def job(rank):
        fitted(Spiky(), gradient_clip_val=1e9, accumulate_grad_batches=2)
        fitted(Spiky(), **scaled())
        fitted(Spiky(fused=True), **scaled())
        fitted(Carries())
        fitted(ByHand())
        fitted(Manual(1e9))
        looped(uses)

    def fail(runner, factors):
        assert min(factors) == 1.0

    monkeypatch.setattr(GradientRunner, "scale_memories", fail)
    on_ranks(job)
