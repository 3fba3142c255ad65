"""Elements that the user holds still, by a mask on gradients or a learning rate of zero, stay still under every plan."""

import copy
import inspect
import warnings
from functools import partial

import pytest
import torch

from lightning_dopt import Int8, Link, Sign, Simulation, plans
from lightning_dopt.compress import DRIVE, Factors, LowRank
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

pytestmark = pytest.mark.filterwarnings("ignore")

SHAPE = (24, 16)
START = {name: torch.randn(SHAPE, generator=torch.Generator().manual_seed(k)) for k, name in enumerate("abc")}
MASK = (torch.arange(24) >= 20)[:, None] & (torch.arange(16) % 2 == 0)
"""Whole rows, and single elements of the others."""

OPTIONS = {
    "weighted_gossip": {"counts": [1, 1]},
    "streaming_diloco": {"overlap": 1, "fragments": 2},
    "one_bit_adam": {"dense_steps": 3},
    "pooled": {"lr": 0.01},
    "apfl": {"match": "*"},
    "local_gda": {"maximise": "c"},
}
OTHER_MODELS = {"dipaco", "cellm", "savic", "fish_mask"}
"""Plans that need special modules or optimizers. Their messages are exact and their outer steps elementwise."""
MOVE_BY_DEFINITION = {"fsgld", "dprox_sgt", "drcgd", "riemannian_tracking"}
"""Noise, a penalty and a retraction are a part of these methods' objective, as weight decay is."""
REFUSE_MASKS = {
    "isoloco", "l_greco", "powersgd", "drive", "sign_sgd", "efficient_adam", "demo", "dion",
    "fast_gossip", "choco_sgd", "deep_squeeze", "moniqua", "beer", "sketched", "fedzip", "sparseloco", "pooled",
}  # fmt: skip
NAMES = [name for name in plans.__all__ if name not in OTHER_MODELS | MOVE_BY_DEFINITION]


def plan_of(name):
    method = plans.published()[name]
    often = {"sync_every": 2} if "sync_every" in inspect.signature(method).parameters else {}
    return method(**often, **OPTIONS.get(name, {}))


def simulation(plan, rule=torch.optim.SGD, n=2, rate=0.01, hook=None, afterwards=None, **options):
    """Replicas of three matrices; ``a`` has the learning rate ``rate``, and ``b`` the hook."""

    def optimizer(parameters):
        if hook is not None:
            hook(parameters[1])
        return rule([{"params": parameters[:1], "lr": rate}, {"params": parameters[1:]}], lr=0.01)

    def backward(rank, replica, step):
        target = torch.randn(SHAPE, generator=torch.Generator().manual_seed(10 * step + rank))
        sum((p - target).square().sum() for p in replica.values()).backward()
        if afterwards is not None:
            afterwards(replica["b"])

    return Simulation(plan, n, lambda rank: START, backward, optimizer, **options)


def named(name, **options):
    rules = {"one_bit_adam": torch.optim.Adam, "desloc": torch.optim.Adam, "mt_dao": torch.optim.Adam}
    rules |= dict.fromkeys(("qg_dsgdm", "dmsgd"), partial(torch.optim.SGD, momentum=0.9))
    return simulation(plan_of(name), rules.get(name, torch.optim.SGD), **options)


def moved(run, name):
    return (run.stacked(name) != START[name]).any(0)


def masking(parameter):
    parameter.register_hook(lambda gradient: gradient * MASK)


def masking_after_accumulation(parameter):
    parameter.register_post_accumulate_grad_hook(mask)


def mask(parameter):
    parameter.grad.mul_(MASK)


@pytest.mark.parametrize("name", NAMES)
def test_a_group_with_learning_rate_zero_stays_still(name):
    run = named(name, rate=0.0).run(5).finish()
    assert not moved(run, "a").any()
    assert moved(run, "b").any()


@pytest.mark.parametrize("name", NAMES)
def test_masked_elements_stay_still_or_the_plan_is_refused(name):
    run = named(name, hook=masking)
    if name in REFUSE_MASKS:
        with pytest.raises(ValueError, match=r"^the gradient of 'b' is masked, but \w+\(.*Strategy$"):
            run.run(1)
        assert not moved(run, "b").any()
    else:
        run.run(5).finish()
        assert not moved(run, "b")[~MASK].any()
        assert moved(run, "b")[MASK].any()


@pytest.mark.parametrize(
    ("plan", "options"),
    [
        (plans.demo(), {"hook": masking_after_accumulation}),
        (plans.efficient_adam(), {"afterwards": mask}),
        (plans.diloco(4, codec=Sign()), {"afterwards": mask}),
        (plans.distributed_lion(), {"hook": masking, "n": 3}),
    ],
)
def test_other_masks_and_configurations_are_refused(plan, options):
    run = simulation(plan, **options)
    with pytest.raises(ValueError, match="the gradient of 'b' is masked"):
        run.run(1)


def test_a_hook_that_is_registered_after_the_engine_is_seen():
    run = simulation(plans.demo())
    masking(run.replicas[0]["b"])
    with pytest.raises(ValueError, match="the gradient of 'b' is masked"):
        run.run(2)


@pytest.mark.slow
def test_masks_that_begin_later_are_refused():
    run = simulation(plans.demo()).run(3)
    masking(run.replicas[0]["b"])
    with pytest.raises(ValueError, match=r"^step 4: the gradient of 'b' is masked"):
        run.run(1)
    begun = []
    run = simulation(plans.efficient_adam(), afterwards=lambda p: begun and mask(p)).run(3)
    begun.append(True)
    with pytest.raises(ValueError, match=r"^step 64: the gradient of 'b' is masked"):
        run.run(61)


def prune(run, keeps):
    """Set the masked weights to zero, and tell the engines as a driver would."""
    keeps &= MASK
    for replica, engine in zip(run.replicas, run.engines, strict=True):
        replica["b"].data.mul_(MASK)
        engine.forget_weights({"b"})


@pytest.mark.parametrize("is_new_hook", [False, True])
@pytest.mark.parametrize("step", [0, 9, 10, 11, 12])
@pytest.mark.parametrize(
    "plan", [plans.adaptive_ddp(), plans.adaptive_ddp().across_machines(2), plans.fast_gossip()], ids=range(3)
)
def test_pruned_weights_stay_zero_without_a_warning(plan, step, is_new_hook):
    warnings.filterwarnings("error", ".*is masked")
    keeps = torch.ones_like(MASK)

    def hook(parameter):
        parameter.register_hook(lambda gradient: gradient * keeps)

    # RMSprop gets the outer step of Adam, and has no momentum that would move pruned weights under DDP, too.
    link = {"link": Link(mbit=0.001), "step_seconds": 1.0}
    run = simulation(plan, torch.optim.RMSprop, 4, hook=None if is_new_hook else hook, **link).run(step)
    assert not (step and plan.fits_codec) or isinstance(run.engines[0].codec_fitter.codec, LowRank)
    prune(run, keeps)
    for replica in run.replicas * is_new_hook:
        hook(replica["b"])
    pruned = run.stacked("b")
    for _ in range(14):
        assert not run.run(1).stacked("b")[:, ~MASK].any()
    assert (run.stacked("b") != pruned)[:, MASK].all()


@pytest.mark.parametrize("rows", [[20], [20, 21, 22, 23], range(8, 24)])
@pytest.mark.parametrize(
    "codec",
    [LowRank(4, 1.0), LowRank(4, 1.0, bits=4), LowRank(4, 1.0, transpose=True), Factors(LowRank(4, 1.0), Int8())],
)
def test_low_ranks_leave_rows_without_a_gradient_still(codec, rows):
    used = torch.zeros(SHAPE, dtype=torch.bool)
    used[list(rows)] = True
    run = simulation(plans.compressed_ddp(codec), torch.optim.Adam, afterwards=lambda p: p.grad.mul_(used)).run(8)
    assert torch.equal(moved(run, "b"), used)


@pytest.mark.parametrize("bits", [4, 32])
def test_a_warm_start_recovers_from_gradients_of_zero(bits):
    factors = iter([0.0] * 4 + [1.0] * 4)
    plan = plans.compressed_ddp(LowRank(4, 1.0, bits=bits))
    assert moved(simulation(plan, afterwards=lambda p: p.grad.mul_(next(factors))).run(4), "b").float().mean() > 0.9


def test_hooks_that_mask_nothing_are_called_once_a_step_and_left_as_they_were():
    calls = []

    def clamp(gradient):
        calls.append(1)
        return gradient.clamp(-0.1, 0.1)

    run = simulation(plans.efficient_adam(), hook=lambda p: p.register_hook(clamp)).run(3)
    assert len(calls) == 2 * 3
    assert list(run.replicas[0]["b"]._backward_hooks.values()) == [clamp]
    assert not run.replicas[0]["b"]._post_accumulate_grad_hooks


def set_rate(run, rate):
    for optimizer in run.optimizers:
        optimizer.param_groups[0]["lr"] = rate


@pytest.mark.parametrize("plan", [plans.diloco(2), plans.diloco(2, codec=Int8()), plans.efficient_adam()])
def test_a_group_stays_still_from_the_round_after_it_was_frozen_and_trains_again(plan):
    run = simulation(plan).run(3)
    set_rate(run, 0.0)
    frozen = run.run(1).stacked("a")
    assert torch.equal(run.run(4).stacked("a"), frozen)
    set_rate(run, 0.01)
    again = run.run(2).stacked("a")
    assert torch.equal(again[0], again[1])
    assert not torch.equal(again, frozen)


def test_steps_between_two_rates_of_zero_are_averaged():
    run = simulation(plans.diloco(3, codec=DRIVE()), rate=0.0).run(1)
    set_rate(run, 0.01)
    run.run(1)
    set_rate(run, 0.0)
    a = run.run(1).stacked("a")
    assert torch.equal(a[0], a[1])
    assert moved(run, "a").all()


def test_a_resumed_run_holds_the_same_parameters():
    first, second = (simulation(plans.diloco(2)) for _ in range(2))
    first.run(2)
    for run in (first, second):
        set_rate(run, 0.0)
    first.run(3)
    for rank in range(2):
        with torch.no_grad():
            for name, parameter in second.replicas[rank].items():
                parameter.copy_(first.replicas[rank][name])
        second.engines[rank].load_state_dict(copy.deepcopy(first.engines[rank].state_dict()))
    assert torch.equal(first.run(3).stacked("a"), second.run(3).stacked("a"))


class HalfFrozen(Regressor):
    """The first layer has a learning rate of zero, and half of the second a mask that is applied late."""

    def __init__(self, masks):
        super().__init__()
        self.masks = masks

    def on_before_optimizer_step(self, optimizer):
        if self.masks:
            self.net[2].weight.grad[:, :4] = 0.0

    def configure_optimizers(self):
        groups = [{"params": self.net[0].parameters(), "lr": 0.0}, {"params": self.net[2].parameters()}]
        return torch.optim.AdamW(groups, lr=0.01, weight_decay=0.0)


@pytest.mark.slow
def test_with_a_trainer_beside_ddp():
    def moved_by(strategy, masks):
        module, before = HalfFrozen(masks), HalfFrozen(masks)
        trainer(strategy, max_steps=4).fit(module, regression())
        changed = (module.net[2].weight != before.net[2].weight).flatten().tolist()
        return not torch.equal(module.net[0].weight, before.net[0].weight), changed

    def job(rank):
        for strategy in ("ddp", "demo"):
            assert moved_by(strategy, masks=True) == (False, [False] * 4 + [True] * 4)
        assert moved_by("efficient_adam", masks=False) == (False, [True] * 8)
        with pytest.raises(ValueError, match=r"^the gradient of 'net.2.weight' is masked, but DRIVE\(\)"):
            moved_by("efficient_adam", masks=True)

    on_ranks(job)


@pytest.mark.slow
def test_an_infinite_weight_is_trained_around_or_refused_by_name():
    class Forbids(Regressor):
        def __init__(self):
            super().__init__()
            self.net[0].bias.data[0] = -torch.inf

    def job(rank):
        module = Forbids()
        trainer("adaptive_ddp", max_steps=4).fit(module, regression())
        assert module.net[0].bias.isfinite().tolist() == [False] + [True] * 7
        for strategy in ("slow_link", "fast_gossip"):
            made = trainer(strategy, max_steps=40)
            with pytest.raises(ValueError, match=r"^'net.0.bias' has infinite values"):
                made.fit(Forbids(), regression())
            assert made.global_step == 0

    on_ranks(job)
