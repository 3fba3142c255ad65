"""Control variates and own outer steps on fixed ranks."""

import copy

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.variates import layers, scales
from lightning_dopt.engine.variates.replica import ControlVariates
from lightning_dopt.engine.variates.runaway import RunawayCheck
from lightning_dopt.outer.newton_schulz import make_isotropic
from lightning_dopt.outer.shaping import Message, Sender
from tests.support.own_data import SHAPES, adam, class_gradients, error, gradients, imbalance, plan, simulation, start


def equal(first, second):
    return all(torch.equal(first[name], second[name]) for name in SHAPES)


def saved(run):
    run._all(dopt.Engine.wait_pending, run.alive)
    parts = zip(run.replicas, run.optimizers, run.engines, strict=True)
    return copy.deepcopy(
        [(replica, optimizer.state_dict(), engine.state_dict()) for replica, optimizer, engine in parts]
    )


def resumed(run, states):
    for rank, (weights, optimizer, engine) in enumerate(states):
        for name, values in weights.items():
            run.replicas[rank][name].data.copy_(values)
        run.optimizers[rank].load_state_dict(optimizer)
        run.engines[rank].load_state_dict(engine)
    return run


@pytest.mark.slow
@pytest.mark.filterwarnings("error:the correction for different data")
def test_different_data_switch_them_on_and_lead_to_the_optimum_of_all():
    corrected = simulation(plan()).run(400)
    plain = simulation(plan(control_variates=False)).run(400)
    assert imbalance([engine.variates for engine in corrected.engines]) < 1e-4
    assert error(corrected.replicas[0]) < 0.5 * error(plain.replicas[0])


@pytest.mark.slow
@pytest.mark.parametrize("differ", [False, True])
def test_a_small_classifier_gets_them_too_and_reaches_the_optimum_of_all(differ):
    labels = torch.arange(256) % 4
    features = torch.eye(64)[labels] + 0.3 * torch.randn(256, 64, generator=torch.Generator().manual_seed(0)) + 0.2
    generator = torch.Generator().manual_seed(1)

    def loss(weight, rows=slice(None)):
        return torch.nn.functional.cross_entropy(features[rows] @ weight.T, labels[rows]) + 0.01 * weight.square().sum()

    def train(rounds):
        def backward(rank, replica, step):
            rows = labels // 2 == rank if differ else torch.randint(256, (128,), generator=generator)
            loss(replica["weight"], rows).backward()

        run = dopt.Simulation(
            rounds, 2, lambda _: {"weight": torch.zeros(4, 64)}, backward, lambda ps: torch.optim.SGD(ps, 0.3)
        )
        run.run(400).finish()
        return run

    run = train(dopt.plans.slow_link(8))
    assert [engine.variates.is_on for engine in run.engines] == [differ] * 2
    if differ:
        best = loss(train(dopt.Plan([dopt.Sync(what="gradients")])).replicas[0]["weight"])
        plain = train(dopt.plans.slow_link(8, outer=dopt.outer.BoundedNesterov(control_variates=False)))
        assert loss(run.replicas[0]["weight"]) < 1.005 * best
        assert loss(plain.replicas[0]["weight"]) > 1.05 * best


@pytest.mark.slow
def test_variates_that_run_away_end_on_all_ranks_and_stay_so_after_a_resume(monkeypatch):
    monkeypatch.setattr("lightning_dopt.engine.variates.replica.RATE", -0.1)

    def backward(rank, replica, step):
        for name, gradient in zip(SHAPES, gradients(start(), rank, step), strict=True):
            replica[name].grad = gradient

    def made():
        run = dopt.Simulation(plan(control_variates=True), 2, start, backward, adam)
        run.engines[1].variates._runaway = RunawayCheck([])  # only one rank notices
        return run

    with pytest.warns(UserWarning, match=r"outgrown the gradients of 'layers\.[012]\.weight'") as caught:
        run = made().run(240)
    assert len(caught) == 1
    for each in (run, resumed(made(), saved(run)).run(80)):
        for engine in each.engines:
            assert [name for name, variate in engine.variates.values.items() if variate.any()] == ["layers.3.weight"]
        assert imbalance([engine.variates for engine in each.engines]) < 1e-4


def test_gradients_that_fall_below_a_variate_are_no_runaway(recwarn):
    check = RunawayCheck(["hidden"])
    for round_ in range(40):
        summary = torch.full((8,), 4 * 0.5**round_)
        check.after_round("hidden", torch.full((4, 4), 0.99**round_), summary, summary)
    assert not recwarn


@pytest.mark.parametrize("option", ["own_bound", "variates_factor"])
@pytest.mark.parametrize("value", [-1.0, float("nan"), "high"])
def test_wrong_constants_are_refused(option, value):
    with pytest.raises((TypeError, ValueError), match=option):
        dopt.outer.BoundedNesterov(**{option: value})


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 1])
def test_equal_data_leave_the_run_as_it_is(bits):
    watching = simulation(plan(bits=bits), differ=False).run(160)
    plain = simulation(plan(bits=bits, control_variates=False), differ=False).run(160)
    assert equal(watching.replicas[0], plain.replicas[0])
    assert not watching.engines[0].variates.values


@pytest.mark.slow
@pytest.mark.parametrize(("n", "within", "bits"), [(3, 1, 1), (4, 2, 4)])
def test_they_add_up_to_zero(n, within, bits):
    run = simulation(plan(bits=bits, within=within), n, within=within).run(120)
    variates = [engine.variates for engine in run.engines]
    assert imbalance(variates) < 1e-4
    assert equal(variates[0].values, variates[within - 1].values)


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "stop"), [(8, 45), (8, 91), (32, 53)])
def test_a_resumed_and_offloaded_run_equals_an_undisturbed_one(steps, stop):
    whole = simulation(plan(steps)).run(stop)
    again = resumed(simulation(plan(steps), offload=True), saved(whole))
    assert equal(whole.run(60).replicas[1], again.run(60).replicas[1])


@pytest.mark.parametrize("fused", [False, True])
def test_a_gradient_scaler_changes_nothing(fused):
    def train(enabled):
        weight = torch.nn.Parameter(torch.zeros(4, 4))
        optimizer = adam([weight], fused=fused)
        variates = ControlVariates({"w": weight}, [optimizer], Sender(), is_forced=True, patterns=["w"])
        variates.switch_on()
        variates.variate("w").fill_(3.0)
        scaler = torch.amp.GradScaler("cpu", enabled=enabled)
        for factor in [torch.inf] * enabled + [1.0] * 2:
            optimizer.zero_grad()
            scaler.scale(factor * weight.sum()).backward()
            scaler.step(optimizer)
            scaler.update()
        assert variates.state_dict()["summaries"]["w"].max() <= 1
        return weight.detach()

    assert (train(False) > 0).all()
    torch.testing.assert_close(train(True), train(False))


def test_the_scales_are_of_the_gradients_that_a_wrapper_has_made_private():
    class Private(torch.optim.SGD):
        def __init__(self, inner):
            super().__init__(inner.param_groups)
            self.inner = inner

        def step(self):
            weight.grad.fill_(2.0)
            self.inner.step()

    weight = torch.nn.Parameter(torch.zeros(4, 4))
    optimizer = Private(adam([weight]))
    variates = ControlVariates({"w": weight}, [optimizer], Sender(), is_forced=True, patterns=["w"])
    variates.switch_on()
    weight.grad = torch.rand(4, 4)
    optimizer.step()
    assert (variates.state_dict()["summaries"]["w"] == 4).all()


def test_a_summary_restores_a_gradient_of_rank_one_and_stays_small():
    gradient = torch.outer(torch.rand(6), torch.rand(8)).view(6, 2, 4)
    torch.testing.assert_close(scales.scale_(torch.ones(6, 2, 4), scales.summary(gradient)), gradient)
    assert scales.length(torch.Size([8, 576])) == 9


def test_forcing_them_where_they_cannot_work_is_refused():
    with pytest.raises(ValueError, match=r"control_variates=True\) does not work with an Engine that was given no"):
        dopt.Engine(plan(control_variates=True), start(), simulation(plan()).worlds[0])


@pytest.mark.slow
def test_own_steps_follow_their_formula_until_a_fragment_leaves():
    run = simulation(plan(32, bound=None, first_share=1.0, first_gain=1.0, own_gain=1.5, own_bound=1.0)).run(48)
    weights = {name: tensor.requires_grad_() for name, tensor in start().items()}
    earlier = start()
    optimizer = adam(weights.values())
    for step in range(1, 49):
        for name, gradient in zip(SHAPES, gradients(weights, 0, step), strict=True):
            weights[name].grad = gradient
        optimizer.step()
        for name in SHAPES if step in (32, 40, 48) else ():
            change = earlier[name] - weights[name].detach()
            make_isotropic([change])
            weights[name].data.copy_(earlier[name].sub_(change, alpha=1.5))
    unsent = [
        lane.lane.fields[0].name for runner in run.engines[0].runners if not runner.rounds for lane in runner.lanes
    ]
    assert unsent
    for name in unsent:
        assert (run.replicas[0][name] - weights[name]).norm() < 0.02 * weights[name].norm()


def test_the_largest_change_so_far_limits_the_gain_of_own_steps():
    rule = dopt.outer.BoundedNesterov()
    peaks = {}

    def gain(row_norm, period=16):
        change = row_norm * torch.eye(8)
        rule.own_step("w", change, Sender("adam"), 10_000, period, peaks)
        return float(change[0, 0]) / row_norm

    assert [gain(0.01), gain(0.04), gain(0.001)] == pytest.approx([2.0, 1.6, 1.6], rel=1e-3)
    gain(torch.inf)
    assert [gain(0.1), gain(0.001), gain(0.001, period=32)] == pytest.approx([1.0, 1.0, 1.28], rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 1])
@pytest.mark.parametrize("differ", [False, True])
def test_different_classes_switch_them_on_in_the_first_round(differ, bits):
    def backward(rank, replica, step):
        for name, gradient in zip(SHAPES, class_gradients(replica, rank, step, differ), strict=True):
            replica[name].grad = gradient

    run = dopt.Simulation(dopt.plans.slow_link(8, fragments=4, overlap=2, bits=bits), 2, start, backward, adam).run(24)
    assert [bool(engine.variates.values) for engine in run.engines] == [differ] * 2


@pytest.mark.parametrize(("has_variates", "momentum"), [(False, 0.7), (True, 0.49)])
def test_variates_lower_the_momentum_and_a_bounded_change_is_still_averaged(has_variates, momentum):
    lane = simulation(plan(ramp=1, control_variates=has_variates)).run(24).engines[0].runners[0].lanes[0]
    assert lane.optimizer.param_groups[0]["momentum"] == pytest.approx(momentum)
    changes = {"large": torch.ones(1)}
    lane.sync.outer.shape(changes, lane.sender, Message(lane.optimizer, 8, False, True))
    assert lane.sync.outer.lr * float(changes["large"]) / (1 - momentum) == pytest.approx(1.0)


@pytest.mark.slow
def test_short_rounds_have_no_own_steps():
    assert equal(simulation(plan()).run(24).replicas[0], simulation(plan(own_gain=None)).run(24).replicas[0])


@pytest.mark.parametrize(
    ("dimensions", "roles", "expected"),
    [
        ({"a.weight": 2, "a.bias": 1, "b.weight": 2}, {}, ["a.weight", "a.bias", "b.weight"]),
        ({"conv.weight": 4, "conv.bias": 1, "fc.weight": 2, "fc.bias": 1}, {}, ["fc.weight", "fc.bias"]),
        ({"tied": 2, "a": 2, "b": 2, "c": 2}, {"tied": "head"}, ["tied"]),
        ({"q.lora_A.weight": 2, "q.lora_B.weight": 2}, {}, []),
    ],
)
def test_hidden_layers_of_deep_networks_get_no_variates(dimensions, roles, expected):
    sender = Sender(shapes={name: torch.Size([2] * count) for name, count in dimensions.items()}, roles=roles)
    assert layers.corrected(list(dimensions), sender, None) == expected


def test_a_forecast_counts_the_memory_of_own_steps():
    short, long = (forecast(plan(steps), 2, SHAPES, steps=64).memory for steps in (8, 32))
    assert "own steps" not in short
    assert long["own steps"] == 2 * 4 * 32 * 32


@pytest.mark.slow
def test_they_add_under_three_percent_to_the_bytes_of_one_bit():
    def sent(control_variates):
        def weights(rank):
            return {name: torch.zeros(512, 512) for name in SHAPES}

        def backward(rank, replica, step):
            for weight in replica.values():
                weight.grad = torch.ones_like(weight)

        rounds = dopt.plans.slow_link(8, bits=1, outer=dopt.outer.BoundedNesterov(control_variates=control_variates))
        return dopt.Simulation(rounds, 2, weights, backward, adam).run(40).worlds[0].ledger.total

    assert 1 < sent(True) / sent(False) < 1.03
