"""``BoundedNesterov`` against the rule written out, and against its limiting cases."""

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import lightning_dopt as dopt
from lightning_dopt.cli.describe import describe
from lightning_dopt.comm import SimulatedWorld
from lightning_dopt.engine import assembly
from lightning_dopt.optim import Combined
from lightning_dopt.outer import BoundedNesterov, bounded, roles_of
from lightning_dopt.outer.inner import inner_kind
from lightning_dopt.outer.newton_schulz import make_isotropic
from lightning_dopt.sync.ladder import codec_of, rotating_codec

TARGETS = torch.randn(9, 4, 12, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def simulation(plan, n=2, lr=0.01, names="w", optimizer=torch.optim.Adam, targets=TARGETS):
    def backward(rank, parameters, step):
        for parameter, target in zip(parameters.values(), targets[rank], strict=False):
            parameter.grad = parameter.detach() - target

    start = dict.fromkeys(names, TARGETS[0, 0] * 0)
    return dopt.Simulation(plan, n, lambda _: start, backward, lambda parameters: optimizer(parameters, lr))


def every(steps, outer, **options):
    return dopt.Plan([dopt.Sync(dopt.Every(steps), outer=outer, **{"isotropic": True} | options)])


@pytest.mark.slow
@pytest.mark.parametrize("role", ["other", "head"])
@pytest.mark.parametrize(("lr", "is_bounded"), [(0.01, True), (3e-4, False)])
def test_it_equals_the_rule_by_hand(lr, is_bounded, role):
    live = [TARGETS[0, 0] * 0 for _ in range(2)]
    optimizers = [torch.optim.Adam([w], lr) for w in live]
    shared, velocity, bounds = live[0].clone(), 0.0, set()
    for round_ in range(1, 19):
        ramp = min(1, round_ / 16)
        momentum, mean = 0.7 * ramp, 0.0
        for w, optimizer, target in zip(live, optimizers, TARGETS[:, 0], strict=False):
            for _ in range(8):
                w.grad = w - target
                optimizer.step()
            change = shared - w
            most = (1.7 - ramp) / (1 - momentum)
            gain = min(most, max(1.0, 0.2 / float(change.square().sum(1).mean().sqrt())))
            bounds.add(1.0 < gain < most)
            distance = round_ * float(change.abs().amax(1).mean())
            share = min(0.5 + ramp / 2, max(0.0, 1 - 1.2 / gain + distance / 0.04))
            make_isotropic([change], share, project=role == "head")
            mean = mean + gain * (1 - momentum) * change / 2
        velocity = momentum * velocity + mean
        shared = shared - mean - momentum * velocity
        for w in live:
            w.copy_(shared)
    assert (True in bounds) == is_bounded
    run = simulation(every(8, BoundedNesterov(roles={"w": role})), lr=lr).run(18 * 8)
    torch.testing.assert_close(run.stacked("w")[1], shared)


@pytest.mark.slow
@pytest.mark.parametrize("lr", [0.01, 0.5])
def test_a_table_takes_a_multiple_of_the_mean_change_and_other_tensors_keep_their_momentum(lr):
    def trained(outer, **options):
        plan = every(8, outer, **options).with_options(scale_tables=False)
        return simulation(plan, lr=lr, names="wxy").run(18 * 8)

    ours = trained(BoundedNesterov(roles={"x": "table"}, control_variates=False))
    torch.testing.assert_close(ours.stacked("x"), trained(dopt.outer.SGD(1.4), isotropic=False).stacked("x"))
    without_tables = trained(BoundedNesterov(control_variates=False))
    for name in "wy":
        assert torch.equal(ours.stacked(name), without_tables.stacked(name))


@pytest.mark.slow
def test_a_table_has_no_momentum_where_the_ranks_of_a_site_divide_it():
    def weights(within):
        rule = BoundedNesterov(roles={"x": "table"})
        plan = dopt.plans.slow_link(4, fragments=1, codec=dopt.Identity(), within=within, outer=rule)
        plan = dopt.Plan(plan.syncs, shard_outer=within > 1)
        run = simulation(plan, 2 * within, names="wxy", targets=TARGETS.repeat_interleave(within, 0)).run(40)
        return [run.stacked(name)[0] for name in "wxy"]

    torch.testing.assert_close(weights(within=2), weights(within=1))


class Muon(torch.optim.SGD):
    """As the many copies of the first implementation, it has no option of its own."""


@pytest.mark.parametrize(
    ("role", "size", "gain"),
    [
        ("other", 0.01, 7 / 3),
        ("other", 0.1, 2.0),
        ("other", 5.0, 1.0),
        ("head", 0.01, 7 / 3),
        ("table", 0.01, 1.0),
        ("kernel", 0.08, 1.25),
    ],
)
def test_the_gain_of_a_change_that_repeats(role, size, gain):
    def backward(rank, parameters, step):
        parameters["w"].grad = torch.full((3, 4, 1), -size)

    plan = every(1, BoundedNesterov(round_steps=1, roles={"*": role}), isotropic=False)
    run = dopt.Simulation(plan, 2, lambda _: {"w": torch.zeros(3, 4, 1)}, backward, lambda ps: torch.optim.SGD(ps, 1))
    before = run.run(50).stacked("w").mean()
    assert float(run.run(1).stacked("w").mean() - before) == pytest.approx(gain * size, rel=1e-3)


def test_the_kind_of_the_optimizer_can_be_given():
    given = simulation(every(2, BoundedNesterov(inner="muon")), 4, optimizer=torch.optim.SGD).run(12)
    found = simulation(every(2, BoundedNesterov()), 4, optimizer=Muon).run(12)
    assert torch.equal(given.stacked("w"), found.stacked("w"))


def test_wrong_options_are_named():
    with pytest.raises(ValueError, match=r"BoundedNesterov\(roles='embedding'\): must be one of 'table'"):
        BoundedNesterov(roles={"w": "embedding"})
    with pytest.raises(ValueError, match="without outer_lr"):
        dopt.SlowLinkStrategy(outer=BoundedNesterov(), outer_lr=0.7)
    with pytest.warns(UserWarning, match="'typo' matches no trained parameter"):
        simulation(every(2, BoundedNesterov(roles={"typo": "table"})))


def test_roles_come_from_modules_and_not_from_sizes():
    layers = [nn.Embedding(7, 2), nn.EmbeddingBag(5, 2), nn.Linear(2, 40_000), nn.Conv1d(2, 2, 3), nn.Linear(2, 7)]
    net = nn.Sequential(*layers)
    prune.identity(net[3], "weight")
    assert roles_of(net) == {"0.weight": "table", "1.weight": "table", "3.weight_orig": "kernel", "4.weight": "head"}
    net[4].weight = net[0].weight
    net.append(nn.Linear(7, 3))
    assert roles_of(net) == {"0.weight": "head", "1.weight": "table", "3.weight_orig": "kernel"}


def test_kinds_come_from_classes_and_from_what_they_wrap():
    def made(name, base):
        return type(name, (base,), {})([torch.zeros(2, 2, requires_grad=True)], 0.1)

    assert inner_kind([made("AccordionSGD", torch.optim.SGD)]) == "sgd"
    assert inner_kind([made("Accordion", torch.optim.Adam)]) == "adam"
    assert inner_kind([made("Custom", Muon)]) == "muon"
    assert inner_kind([Combined(made("Custom", Muon), made("Rest", torch.optim.Adam))]) == "muon"


def test_the_sgd_of_bitsandbytes_is_no_adam():
    optim = pytest.importorskip("bitsandbytes").optim
    weights = [nn.Parameter(torch.zeros(4))]
    assert inner_kind([optim.SGD8bit(weights, 0.1, momentum=0.9)]) == "sgd"
    assert inner_kind([optim.AdamW8bit(weights)]) == "adam"


@pytest.mark.slow
def test_the_ranks_of_a_site_divide_the_matrices_and_get_the_same_result(monkeypatch):
    def run():
        seen.clear()
        plan = dopt.plans.slow_link(4, fragments=1, within=2)
        return simulation(plan, 4, names="wxyz").run(12), len(seen)

    def counted(tensors, *arguments, **options):
        seen.extend(tensors)
        make_isotropic(tensors, *arguments, **options)

    seen = []
    monkeypatch.setattr(bounded, "make_isotropic", counted)
    divided, half = run()
    monkeypatch.setattr(assembly, "equal_in_site", lambda *_: False)
    repeated, whole = run()
    assert whole == 2 * half == 3 * 4 * 4
    for name in "wxyz":
        torch.testing.assert_close(divided.stacked(name), repeated.stacked(name))


@pytest.mark.slow
def test_dopt_describe_prints_the_syncs_that_run():
    text = describe(["slow_link", "-n", "2"]).partition("A run begins")[2]
    runners = simulation(dopt.plans.slow_link(), names="wxyz").engines[0].runners
    assert text.count("sync '") == len(runners) == 4
    for runner in runners:
        assert text.count(repr(runner.sync.apply)) == text.count(repr(runner.sync.outer)) == 4


def test_signs_follow_a_rotation_if_most_weights_are_in_tables():
    def codec(plan, roles):
        weights = {name: torch.zeros(4, 4, requires_grad=True) for name in "xyz"}
        return dopt.Engine(plan, weights, SimulatedWorld.create(2)[0], roles=roles).runners[0].sync.codec

    plan, most = dopt.plans.slow_link(bits=1), {"x": "table", "y": "table"}
    assert codec(plan, most) == rotating_codec()
    assert (
        codec(plan, {"x": "table", "y": "head"})
        == codec(dopt.plans.slow_link(bits=1, outer_lr=0.7), most)
        == codec_of(1)
    )
