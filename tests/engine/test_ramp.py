"""``ScaledNesterov``: the ramp, and the factors of senders, against the rule written out."""

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt.outer import ScaledNesterov
from lightning_dopt.outer.newton_schulz import make_isotropic
from lightning_dopt.outer.ramp import inner_kind
from lightning_dopt.outer.shaping import Shaping
from lightning_dopt.sync.ladder import codec_of

TARGETS = torch.randn(9, 12, 8, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


class Muon(torch.optim.SGD):
    """Has only the name, as the many copies of the first implementation have no option of their own."""


OPTIMIZERS = {
    "sgd": lambda ps: torch.optim.SGD(ps, 0.01),
    "adam": lambda ps: torch.optim.Adam(ps, 0.01),
    "muon": lambda ps: Muon(ps, 0.01),
}


def simulation(kind, n, steps, codec=None):
    def backward(rank, parameters, step):
        parameters["w"].grad = parameters["w"].detach() - TARGETS[rank]

    sync = dopt.Sync(dopt.Every(steps), outer=ScaledNesterov(), codec=codec, isotropic=True)
    return dopt.Simulation(dopt.Plan([sync]), n, lambda _: {"w": TARGETS[0] * 0}, backward, OPTIMIZERS[kind])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "n", "steps", "first", "last", "momentum"),
    [
        ("adam", 1, 2, 1.7, 0.7, 0.7),
        ("adam", 2, 8, 1.7, 0.7, 0.7),
        ("adam", 2, 10, 1.7, 0.7 * 1.25**0.5, 0.7),
        ("adam", 2, 16, 1.7, 0.91, 0.7),
        ("adam", 4, 2, 1.7, 0.7, 1 - 0.3 / 2**0.5),
        ("adam", 9, 2, 1.7, 0.7, 0.85),
        ("sgd", 4, 10, 1.0, 0.7, 0.7),
        ("muon", 8, 2, 1.0, 0.35, 0.85),
    ],
)
def test_it_equals_the_rule_by_hand_through_the_ramp_and_beyond(kind, n, steps, first, last, momentum):
    live = [torch.zeros_like(TARGETS[0]) for _ in range(n)]
    optimizers = [OPTIMIZERS[kind]([w]) for w in live]
    anchor, velocity = torch.zeros_like(live[0]), torch.zeros_like(live[0])
    for round_ in range(1, 19):
        ramp = min(1, round_ / 16)
        for w, optimizer, target in steps * list(zip(live, optimizers, TARGETS, strict=False)):
            w.grad = w - target
            optimizer.step()
        changes, level = anchor - torch.stack(live), anchor - torch.stack(live)
        make_isotropic(list(level))
        mean = changes.lerp(level, 0 if kind == "muon" else 0.5 + ramp / 2).mean(0) * (first + (last - first) * ramp)
        velocity = ramp * momentum * velocity + mean
        anchor = anchor - mean - ramp * momentum * velocity
        for w in live:
            w.copy_(anchor)
    torch.testing.assert_close(simulation(kind, n, steps).run(18 * steps).stacked("w")[-1], anchor)


@pytest.mark.parametrize(("kind", "bits", "factor"), [("adam", 1, 1.3), ("adam", 4, 1.0), ("sgd", 1, 1.0)])
def test_signs_count_for_more_with_adam(kind, bits, factor):
    lane = simulation(kind, 2, 1, codec_of(bits)).run(16).engines[0].runners[0].lanes[0]
    assert lane.sync.outer.shaping(lane.optimizer, kind, 1, bits == 1) == pytest.approx(
        (factor, 1.0, 0.51 / factor if kind == "adam" else 1)
    )
    lane.sync.shape({"bias": (change := torch.ones(1))}, lane.sender, lane.optimizer)
    assert float(change) == pytest.approx(factor)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "n", "gain", "others"),
    [("adam", 2, 1.19, 7 / 3), ("adam", 8, 2.38, 14 / 3), ("sgd", 2, 7 / 3, 7 / 3), ("muon", 2, 7 / 6, 7 / 6)],
)
def test_with_adam_a_vocabulary_gets_no_more_gain_than_the_mean_takes(kind, n, gain, others):
    def start(rank):
        return {"tokens": torch.zeros(30_000, 1), "narrower": torch.zeros(29_999, 1), "bias": torch.zeros(30_000)}

    def backward(rank, parameters, step):
        for parameter in parameters.values():
            parameter.grad = -torch.ones_like(parameter)

    run = dopt.Simulation(dopt.Plan([dopt.Sync(outer=ScaledNesterov())]), n, start, backward, OPTIMIZERS[kind]).run(60)
    before = {name: float(run.stacked(name).mean()) for name in start(0)}
    run.run(1)
    speeds = [(float(run.stacked(name).mean()) - at) / 0.01 for name, at in before.items()]
    assert speeds == pytest.approx([gain, others, others], rel=2e-3)


def test_a_vocabulary_becomes_its_projection_on_the_level_matrix_and_others_keep_their_norm():
    generator = torch.Generator().manual_seed(0)
    change = 0.2 * torch.randn(30_000, 64, generator=generator) + torch.randn(64, generator=generator).sign()
    changes = {name: change.clone() for name in ("tokens", "other", "masked tokens")}
    Shaping(on_vocabulary=0.5).apply(changes, {"masked tokens"}, {"tokens", "masked tokens"})
    level = changes["other"] / changes["other"].norm()
    torch.testing.assert_close(changes["tokens"], 0.5 * (change * level).sum() * level, rtol=1e-3, atol=1e-4)
    assert changes["other"].norm() > 0.9 * change.norm() > 4 * changes["tokens"].norm()
    assert torch.equal(changes["masked tokens"], 0.5 * change)


@pytest.mark.parametrize(("levelled", "of_kernels"), [(0.0, 0.0), (0.5, 1.0)])
def test_kernels_are_levelled_in_full_from_the_start(levelled, of_kernels):
    changes = {"matrix": TARGETS.flatten(1).clone(), "experts": TARGETS.clone(), "kernel": TARGETS[..., None].clone()}
    Shaping(levelled=levelled).apply(changes, (), ())
    make_isotropic([level := TARGETS.clone()])
    for change, share in zip(changes.values(), (levelled, levelled, of_kernels), strict=True):
        torch.testing.assert_close(change.view_as(TARGETS), TARGETS.lerp(level, share))


def test_the_kinds_of_inner_optimizers():
    matrix = [torch.zeros(2, 2, requires_grad=True)]
    sgd, adam = torch.optim.SGD(matrix, 0.1), torch.optim.AdamW(matrix)
    mixed = torch.optim.AdamW([{"params": matrix, "use_muon": True}])
    assert [inner_kind(given) for given in ([], [sgd], [sgd, adam])] == ["sgd"] * 3
    assert [inner_kind([given]) for given in (adam, torch.optim.RMSprop(matrix))] == ["adam"] * 2
    assert [inner_kind(given) for given in ([mixed], [adam, Muon(matrix, 0.1)])] == ["muon"] * 2
