"""Every published method: it builds, trains, resumes, and costs what it says."""

from __future__ import annotations

import copy
import inspect
import math
import re
from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from lightning_dopt import Every, Plan, Simulation, Sync, plans
from lightning_dopt.comm import lockstep
from lightning_dopt.compress import Averaged, GaussianNoise, TopK
from lightning_dopt.corrections import GradientTracking, Scaffold
from lightning_dopt.plan import Plan as PlanType
from lightning_dopt.topology import Ring
from tests.support.problems import p2
from tests.support.published_plans import MADE

N = 4


def momentum(ps: list[Tensor]) -> torch.optim.Optimizer:
    return torch.optim.SGD(ps, lr=0.02, momentum=0.5)


def made(name: str) -> Simulation:
    plan = MADE[name]()
    if name == "one_bit_adam":
        return p2().simulate(plan, lambda ps: torch.optim.Adam(ps, lr=0.02), n=N)
    plain = any(isinstance(c, Scaffold) for c in plan.corrections)  # which refuses momentum
    return p2().simulate(plan, 0.04 if plain else momentum, n=N)


@pytest.mark.slow
@pytest.mark.parametrize("name", MADE)
def test_it_trains(name: str) -> None:
    sim = made(name)
    problem = p2()
    best = torch.linalg.solve(problem.A[:N].sum(0), (problem.A[:N] @ problem.c[:N].unsqueeze(-1)).sum(0)).squeeze(-1)
    near = (0.8 if "weighted" in name else 0.5) * float(best.norm())

    def far() -> float:
        return float((sim.stacked().mean(0) - best).norm())

    for _ in range(6):
        sim.run(25)
        if far() < 0.8 * near:
            break
    sim.finish()
    assert far() < near


@pytest.mark.parametrize("saved", [6, 7], ids=["after a round", "within a round"])
@pytest.mark.parametrize("name", MADE)
def test_a_saved_engine_goes_on_as_if_nothing_had_happened(name: str, saved: int) -> None:
    whole = made(name).run(saved + 5)
    first = made(name).run(saved)
    lockstep([engine.wait_pending() for engine in first.engines])
    again = made(name)
    for k in range(N):
        again.engines[k].load_state_dict(copy.deepcopy(first.engines[k].state_dict()))
        again.optimizers[k].load_state_dict(copy.deepcopy(first.optimizers[k].state_dict()))
        again.replicas[k]["x"].data.copy_(first.replicas[k]["x"].data)
    assert torch.equal(again.run(5).stacked(), whole.stacked())
    assert again.bytes == whole.bytes


@pytest.mark.parametrize(
    "name", [name for name in MADE if name not in ("push-sum on a digraph", "push-diging on a digraph")]
)
def test_equal_plans_print_alike(name: str) -> None:
    assert repr(MADE[name]()) == repr(MADE[name]())
    assert MADE[name]() == MADE[name]()
    assert isinstance(MADE[name](), PlanType)


# ---------------------------------------------------------------------- names for configurations


def test_names_stand_for_configurations() -> None:
    ring = Ring()
    assert plans.dfedsam(ring, 3, rho=0.0).syncs == plans.gossip(ring, sync_every=3).syncs
    assert plans.extra(ring) == plans.gossip(ring, correction="extra")
    assert plans.d2(ring) == plans.gossip(ring, correction="d2")
    assert plans.k_gt(ring, 4) == plans.gossip(ring, correction="local_tracking", sync_every=4)
    assert plans.gradient_tracking(ring) == Plan(
        [Sync(what="gradients", topology=ring), Sync(signal="value", topology=ring)], [GradientTracking()]
    )
    assert plans.qg_dsgdm(ring) == plans.gossip(ring, correction="quasi_global")


@pytest.mark.parametrize(
    ("make", "pattern"),
    [
        (lambda: plans.gossip(correction="gt"), r"gossip\(correction='gt'\).*gradient_tracking"),
        (lambda: plans.gossip(correction="gradient_tracking", sync_every=2), "use 'local_tracking'"),
        (lambda: plans.gossip(rounds=0), r"gossip\(rounds=0\)"),
        (lambda: plans.gossip(order="abc"), r"gossip\(order='abc'\)"),
        (lambda: plans.single_merge(dense_from=10), "give both"),
        (lambda: plans.single_merge(p=0.0), r"single_merge\(p=0.0\)"),
        (lambda: plans.decentlam(momentum=1.0), r"decentlam\(momentum=1.0\)"),
        (lambda: plans.weighted_gossip(shares=[0.5, 0.6]), "must sum to 1"),
        (lambda: plans.weighted_gossip(weighting="loss", rule="paper"), "applies to 'row_stochastic' only"),
        (lambda: plans.weighted_gossip(counts=[1, 2, 3]).check(4), "3 numbers for 4 ranks"),
    ],
)
def test_bad_options_are_refused_in_one_line(make: Callable[[], object], pattern: str) -> None:
    with pytest.raises(ValueError, match=pattern) as caught:
        make()
    assert "\n" not in str(caught.value)


NEEDED: dict[str, object] = {"paths": [[0], [1], [0], [0]], "modules": ["*"], "maximise": "y"}


def bad_values() -> list[tuple[str, str, object]]:
    """Every option of every plan that is a number or a choice, with a value that none allows."""
    found: list[tuple[str, str, object]] = []
    for name in plans.__all__:
        for option in inspect.signature(getattr(plans, name)).parameters.values():
            kind = str(option.annotation).replace(" | None", "")
            wrong: list[object] = {"int": [-7], "float": [-7.25, math.nan], "bool": ["perhaps"]}.get(kind, [])  # type: ignore[assignment]
            found += [(name, option.name, value) for value in wrong if option.name != "seed"]
    return found


@pytest.mark.parametrize(("name", "option", "value"), bad_values(), ids=lambda v: str(v))
@pytest.mark.filterwarnings("ignore")
def test_plans_refuse_under_their_own_names(name: str, option: str, value: object) -> None:
    make = getattr(plans, name)
    needed = {k: v for k, v in NEEDED.items() if k in inspect.signature(make).parameters}
    with pytest.raises(ValueError, match=rf"^{name}\([^\n]*\b{option}={re.escape(repr(value))}[,)][^\n]*: [^\n]*$"):
        make(**{**needed, option: value})


def test_options_go_by_name_and_by_value() -> None:
    with pytest.raises(ValueError, match=r"^dgc\(ratio=2\): must be a number in \(0, 1\]$") as caught:
        plans.dgc(ratio=2)
    assert str(caught.value.__cause__) == "TopK(ratio=2): must be a number in (0, 1]"
    with pytest.raises(ValueError, match=r"^dgc\(warmup=\(0\.5, 2\.0\)\): must be a number in \(0, 1\]$"):
        plans.dgc(warmup=(0.5, 2.0))
    with pytest.raises(ValueError, match=r"^diloco\(outer_lr=0\.0\): must be a number in \(0, inf\)$"):
        plans.diloco(outer_lr=0.0)  # the argument of the part is lr
    with pytest.raises(ValueError, match=r"^TopK\(ratio=2\): "):
        plans.ef21(TopK(2))  # no option of the plan


def test_single_merging_keeps_the_mean_and_ends_in_it() -> None:
    still = p2()
    still.A.zero_()
    start = still.c
    sim = still.simulate(plans.single_merge(2, 0.5), 0.1, start)
    sim.run(40)
    torch.testing.assert_close(sim.stacked().mean(0), start.mean(0), rtol=0, atol=1e-12)
    assert 0.01 < sim.distance() < float((start - start.mean(0)).square().sum(1).mean().sqrt())
    sim.finish()
    torch.testing.assert_close(sim.stacked(), start.mean(0).expand(8, 5), rtol=0, atol=1e-12)


@pytest.mark.slow
def test_single_merging_without_gossip_is_lo_fi_and_with_a_full_window_is_every_step() -> None:
    rare = p2().simulate(plans.single_merge(10**6), 0.05).run(20).finish().stacked()
    torch.testing.assert_close(rare, p2().simulate(plans.lo_fi(), 0.05).run(20).finish().stacked(), rtol=0, atol=0)
    dense = p2().simulate(plans.single_merge(10**6, dense_from=0, dense_steps=10**6), 0.05).run(20).stacked()
    assert torch.equal(dense, p2().simulate(Plan([Sync(Every(1))]), 0.05).run(20).stacked())


# ---------------------------------------------------------------------- noise on the wire


def noisy_error(plan: Plan, steps: int, decay: bool) -> float:
    """Mean square distance to the optimum with noise on every message."""
    problem = p2()
    sim = problem.simulate(plan, 0.2 if decay else 0.05)
    for t in range(steps):
        if decay:
            for opt in sim.optimizers:
                opt.param_groups[0]["lr"] = 0.2 / (1 + t / 50)
        sim.run(1)
    return float((sim.stacked() - problem.optimum()).square().sum(1).mean())


@pytest.mark.slow
def test_noise_makes_plain_tracking_diverge_and_robust_tracking_converge() -> None:
    from lightning_dopt.compress import Direct

    noise = Direct(GaussianNoise(0.05))
    tracking = plans.gossip(Ring(), noise, "gradient_tracking")
    short, long = (noisy_error(tracking, steps, False) for steps in (60, 400))
    assert long > 3 * short
    robust = plans.robust_tracking(Ring(), GaussianNoise(0.05), offset=50.0)
    early, late = (noisy_error(robust, steps, True) for steps in (100, 600))
    assert late < 0.4 * early
    assert late < 0.1 * long


@pytest.mark.slow
def test_averaged_messages_carry_less_and_less_noise() -> None:
    still = p2()
    still.A.zero_()
    start = still.c.mean(0).expand(8, 5)
    apart = {}
    for name, codec in (("direct", GaussianNoise(0.1)), ("averaged", Averaged(GaussianNoise(0.1)))):
        plan = plans.robust_tracking(Ring(), codec, gain=1.0, power=0.0)
        sim = still.simulate(plan, 0.1, start).run(150)
        apart[name] = sim.distance()
    assert apart["averaged"] < 0.5 * apart["direct"]
    exact = Plan([Sync(signal="value", topology=Ring(), codec=Averaged(plans.compressed_ddp().syncs[0].codec.codec))])  # type: ignore[attr-defined]
    assert exact.syncs[0].codec.static  # type: ignore[attr-defined]


@pytest.mark.slow
def test_averaged_with_exact_messages_is_plain_gossip() -> None:
    from lightning_dopt import Identity

    got = p2().simulate(Plan([Sync(topology=Ring(), codec=Averaged(Identity()))]), 0.05).run(30).stacked()
    plain = p2().simulate(plans.gossip(Ring()), 0.05).run(30).stacked()
    torch.testing.assert_close(got, plain, rtol=0, atol=1e-11)
