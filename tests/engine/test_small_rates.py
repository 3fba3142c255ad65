"""The outer step in fine-tunes: no direction gets shorter, adapters get no extra gain, and signs keep the length of SGD's steps."""

import math

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.flat import stacks
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.outer.newton_schulz import make_isotropic
from lightning_dopt.outer.shaping import Message, Sender
from lightning_dopt.sync.ladder import codec_of, rotating_codec


def lopsided(rows, columns, size, seed=0):
    """Return a matrix with one leading direction, and with elements of about this size."""
    generator = torch.Generator().manual_seed(seed)
    left, right, noise = (
        torch.randn(shape, generator=generator) for shape in ((rows, 1), (1, columns), (rows, columns))
    )
    return size * (left.sign() @ right.sign() + 0.3 * noise)


def gains(before, after):
    """Return the factor on each singular direction of a change."""
    u, values, v = torch.linalg.svd(before, full_matrices=False)
    return (u.T @ after @ v.T).diagonal() / values


def shaped(changes, sender, rounds, steps=8, **options):
    """Return how far each change would move the shared model, if it repeated."""
    rule = BoundedNesterov(**options)
    optimizer = rule.build([torch.zeros(1)])
    optimizer.param_groups[0]["rounds"] = rounds - 1
    changes = {name: change.clone() for name, change in changes.items()}
    rule.shape(changes, sender, Message(optimizer, steps, False, True))
    return {name: change * rule.lr / (1 - rule.momentum * min(1, rounds / 16)) for name, change in changes.items()}


@pytest.mark.parametrize("role", ["other", "head"])
@pytest.mark.parametrize("inner", ["adam", "sgd", "muon"])
@pytest.mark.parametrize(("rounds", "steps"), [(1, 8), (8, 8), (30, 8), (30, 4), (30, 1)])
def test_no_direction_is_shorter_than_under_plain_averaging(rounds, steps, inner, role):
    change = lopsided(16, 24, 1e-5)
    found = shaped({"w": change}, Sender(inner, roles={"w": role}), rounds, steps)["w"]
    assert gains(change, found).min() > 0.95


def test_nor_where_the_bound_lowers_the_gain_of_a_wide_matrix():
    change = lopsided(8, 16384, 1e-3)
    found = shaped({"w": change}, Sender("adam"), 1)["w"]
    assert found.norm() < 1.6 * change.norm()
    assert gains(change, found).min() > 1.199


@pytest.mark.parametrize("step", [8, 200])
def test_nor_in_own_steps(step):
    change = lopsided(16, 24, 1e-4)
    BoundedNesterov().own_step("w", found := change.clone(), Sender("adam"), step, 32, {})
    assert 1.2 < gains(change, found).min() < 2.0 < gains(change, found).max()


def test_weights_that_move_far_are_orthogonalized_in_full():
    change = lopsided(16, 24, 2e-3)
    found = shaped({"w": change}, Sender("adam"), 20)["w"]
    make_isotropic([change])
    torch.testing.assert_close(found, change * 7 / 3)


def test_the_distance_adds_to_the_share_of_a_message_before_it_exceeds_it():
    change = lopsided(16, 24, 2e-4)
    distance = 16 * float(change.abs().amax(1).mean()) / 0.04
    spare = 1 - 1.2 / (7 / 3)
    assert 0.05 < distance < spare
    found = shaped({"w": change}, Sender("adam"), 16)["w"]
    make_isotropic([change], spare + distance)
    torch.testing.assert_close(found, change * 7 / 3, rtol=1e-4, atol=1e-9)


def test_heads_have_the_gain_of_layers():
    sender = Sender("adam", roles={"w": "head"})
    found = shaped({"w": torch.full((1, 4), 1e-3)}, sender, 16)["w"]
    assert float(found.mean()) == pytest.approx(1e-3 * 7 / 3)


def test_each_matrix_of_a_stack_has_its_own_share(monkeypatch):
    changes = {f"w{k}": lopsided(16, 24, size, k) for k, size in enumerate((1e-5, 1.2e-3, 1e-2))}
    alone = {name: shaped({name: change}, Sender("adam"), 16)[name] for name, change in changes.items()}
    torch.testing.assert_close(shaped(changes, Sender("adam"), 16), alone)
    monkeypatch.setattr(stacks, "WITHOUT_LAUNCHES", ())
    torch.testing.assert_close(shaped(changes, Sender("adam"), 16), alone)


def steady_run(plan, gradient, optimizer, names=("w",), n=2):
    def backward(rank, weights, step):
        for weight in weights.values():
            weight.grad = gradient.clone()

    return dopt.Simulation(plan, n, lambda _: dict.fromkeys(names, 0 * gradient), backward, optimizer)


def slow_adam(weights):
    return torch.optim.Adam(weights, 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "n"),
    [(plans.slow_link(8), 2), (plans.slow_link(8), 4), (plans.slow_link(16), 2), (plans.fast_gossip(), 2)],
)
def test_adapters_only_get_the_gain_that_makes_up_for_the_averaging(plan, n):
    """Adam's step is the learning rate here, and a single row is not orthogonalized."""
    run = steady_run(plan, torch.ones(1, 64), slow_adam, ("q.lora_A.weight", "q.weight"), n).run(384)
    before = {name: run.stacked(name).mean() for name in run.replicas[0]}
    run.run(32)
    adapter, other = (float(start - run.stacked(name).mean()) / (32 * 1e-5) for name, start in before.items())
    assert adapter == pytest.approx(math.sqrt(n), rel=0.05)
    assert other > 1.1 * adapter


def test_signs_keep_the_length_of_the_steps_of_sgd():
    gradient = torch.randn(32, 64, generator=torch.Generator().manual_seed(0)) ** 5

    def progress(codec):
        plan = plans.slow_link(4, codec=codec)
        run = steady_run(plan, gradient, lambda weights: torch.optim.SGD(weights, 1e-5)).run(32).finish()
        return float((run.stacked("w")[0] * gradient).sum())

    assert progress(codec_of(1)) / progress(dopt.Identity()) > 0.9


def test_only_sgd_rotates_its_signs():
    plan = plans.slow_link(bits=1)
    sgd, adam = (steady_run(plan, torch.ones(4, 4), kind).engines[0] for kind in (torch.optim.SGD, torch.optim.Adam))
    assert (sgd.runners[0].sync.codec, sgd.traits.has_sparse_changes) == (rotating_codec(), True)
    assert (adam.runners[0].sync.codec, adam.traits.has_sparse_changes) == (codec_of(1), False)
