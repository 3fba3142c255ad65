"""Other ways to learn: each equals something simpler, and its command prints a table."""

import importlib
from functools import partial

import numpy as np
import pytest
import torch
from torch.nn.functional import logsigmoid

from lightning_dopt.comm import SimulatedWorld, lockstep
from recipes.papers.experiment import command
from recipes.papers.learning import fzoos, particles
from recipes.papers.learning.forward_forward import ForwardForward
from recipes.papers.learning.surrogate import FourierFeatures, Queries, Surrogate, finite_differences

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning")

# ---------------------------------------------------------------------- Forward-Forward


@pytest.mark.parametrize(
    ("collaboration", "helpers"),
    [("none", [[], [], []]), ("before", [[], [0], [0, 1]]), ("all", [[1, 2], [0, 2], [0, 1]])],
)
def test_each_layer_has_its_logistic_loss_and_no_gradient_leaves_it(collaboration, helpers):
    module = ForwardForward(collaboration, 0.7, (8, 8, 8), features=4, classes=3)
    inputs, right = torch.randn(6, 4), torch.arange(6) % 3
    wrong = (right + 1) % 3
    losses = module.losses(inputs, right, wrong)
    positive, negative = (module.net.by_layer(inputs, labels) for labels in (right, wrong))
    weights = [layer.weight for layer in module.net.layers]
    for index, others in enumerate(helpers):
        plus, minus = (g[:, index] + g[:, others].sum(1).detach() - 0.7 for g in (positive, negative))
        expected = -(logsigmoid(plus) + logsigmoid(-minus)).mean()
        torch.testing.assert_close(losses[index], expected)
        found = torch.autograd.grad(losses[index], weights, retain_graph=True)
        torch.testing.assert_close(found[index], torch.autograd.grad(expected, weights[index], retain_graph=True)[0])
        assert [bool(gradient.any()) for gradient in found] == [k == index for k in range(3)]
    torch.testing.assert_close(module(inputs)[torch.arange(6), right], positive.sum(1))


# ---------------------------------------------------------------------- the auxiliary branch


@pytest.fixture
def yolo():
    pytest.importorskip("timm")
    return importlib.import_module("recipes.papers.learning.auxiliary_branch")


@pytest.mark.slow
def test_the_branch_trains_the_backbone_and_changes_no_prediction(yolo):
    batch, found = [part[:4] for part in yolo.canvases("test", 1).tensors], {}
    for name, options in {"none": ("none", 0.25), "quarter": ("branch", 0.25), "whole": ("branch", 1.0)}.items():
        torch.manual_seed(0)
        module = yolo.Detector(*options).double()
        module.training_step([batch[0].double(), *batch[1:]], 0).backward()
        assert all(p.grad is not None for p in module.parameters())
        found[name] = torch.cat([p.grad.flatten() for p in module.backbone.parameters()])
    assert (found["whole"] - found["none"]).norm() > 0.01 * found["none"].norm()
    torch.testing.assert_close(found["quarter"] - found["none"], (found["whole"] - found["none"]) / 4)
    before = module.float().eval()(batch[0])
    del module.auxiliary
    plain = yolo.Detector("none").eval()
    plain.load_state_dict(module.state_dict())
    assert torch.equal(plain(batch[0]), before)


def test_the_branch_takes_other_backbones(yolo):
    make = partial(yolo.timm.create_model, "convnext_atto", features_only=True, depths=(1,) * 4, dims=(4, 8, 8, 8))
    first, pictures = make(), torch.randn(2, 3, 32, 32)
    features = first(pictures)
    logits = yolo.Branch(make(), first.feature_info.channels())(pictures, features)
    assert all(gradient.any() for gradient in torch.autograd.grad(logits.square().sum(), features))


def test_the_cell_holds_the_center_of_the_digit(yolo):
    pictures, _, cells = yolo.canvases("test", 1).tensors
    ink = (pictures[:, 0] > 0.5).float()
    for axis, cell in ((2, cells // 6), (1, cells % 6)):
        center = ink.sum(axis) @ torch.arange(24.0) / ink.sum((1, 2))
        assert (center - (4 * cell + 1)).abs().max() < 3.5


# ---------------------------------------------------------------------- particles

START = torch.randn(7, 2, generator=torch.Generator().manual_seed(0), dtype=torch.float64) * 3


def _moved(world):
    own = START.split([3, 4])[world.rank]
    return world.run(particles.minimize(particles.valley, own, world, 10, alpha=2.0, drift=1.5, noise=0.0, dt=0.1))


def test_particles_on_real_ranks_take_the_steps_of_cbx(ranks):
    cbx = pytest.importorskip("cbx")
    options = {"alpha": 2.0, "lamda": 1.5, "sigma": 0.0, "dt": 0.1, "verbosity": 0, "f_dim": "3D"}
    peer = cbx.dynamics.CBO(lambda x: particles.valley(torch.tensor(x)).numpy(), x=START.numpy().copy(), **options)
    path = []
    for _ in range(10):
        peer.step()
        path.append(torch.tensor(peer.consensus).flatten())
    found = ranks(_moved, 2)
    torch.testing.assert_close(torch.cat([own for _, own in found]), torch.tensor(peer.x[0]))
    for own_path, _ in found:
        torch.testing.assert_close(own_path[:-1], torch.stack(path))


def test_the_noise_grows_with_each_coordinates_distance_and_differs_between_ranks():
    start = torch.tensor([[1.0, 10.0], [-1.0, -10.0]]).repeat(2000, 1)
    options = {"alpha": 0.0, "drift": 0.0, "noise": 3.0, "dt": 0.04}
    runs = [particles.minimize(particles.valley, start, world, 1, **options) for world in SimulatedWorld.create(2)]
    (_, one), (_, other) = lockstep(runs)
    torch.testing.assert_close((one - start).std(0), torch.tensor([0.6, 6.0]), rtol=0.05, atol=0)
    assert not torch.equal(one, other)


def test_the_consensus_survives_large_and_missing_losses():
    (world,), points = SimulatedWorld.create(1), torch.tensor([[1.0], [2.0], [torch.inf]])
    assert world.run(particles.consensus(points, torch.tensor([1e4 + 1, 1e4, torch.nan]), 100.0, world)) == 2
    with pytest.raises(ValueError, match="no particle"):
        world.run(particles.consensus(points, torch.full((3,), torch.nan), 1.0, world))


# ---------------------------------------------------------------------- FZooS


def sampled(count, seed=0):
    """Queries of a smooth function at distance 0.5 from the origin, and its gradient there."""
    generator = np.random.default_rng(seed)
    slope, points = generator.normal(size=10) / 3, generator.normal(size=(count, 10))
    points *= 0.5 / np.linalg.norm(points, axis=1, keepdims=True)
    values = np.sin(points @ slope)
    return points, values - values.mean(), slope


def cosine(one, other):
    return one @ other / np.linalg.norm(one) / np.linalg.norm(other)


@pytest.mark.parametrize(("count", "least"), [(5, 0.5), (10, 0.85), (20, 0.98), (40, 0.998)])
def test_the_surrogates_gradient_approaches_the_true_one(count, least):
    tasks = [sampled(count, seed) for seed in range(10)]
    assert np.mean([cosine(Surrogate(x, y).gradient(np.zeros(10)), slope) for x, y, slope in tasks]) > least


def test_gradient_and_uncertainty_are_differences_of_scikit_learns_posterior():
    points, values, _ = sampled(20)
    surrogate, at, h = Surrogate(points, values, 0.8), np.full(10, 0.05), 1e-3
    means, covariance = surrogate.process.predict(
        np.concatenate([at + h * np.eye(10), at - h * np.eye(10)]), return_cov=True
    )
    difference = surrogate.scale * np.concatenate([np.eye(10), -np.eye(10)], 1) / (2 * h)
    np.testing.assert_allclose(surrogate.gradient(at), difference @ means, atol=1e-5)
    np.testing.assert_allclose(surrogate.uncertainty(at[None]), np.trace(difference @ covariance @ difference.T), 1e-3)


def test_random_features_and_finite_differences_find_the_gradient():
    points, values, slope = sampled(40)
    features = FourierFeatures(10, 2000, 0)
    found = features.gradient(np.zeros(10), features.fit(points, values))
    assert np.linalg.norm(found - slope) < 0.2 * np.linalg.norm(slope)
    queries = Queries(lambda x: x @ slope)
    np.testing.assert_allclose(finite_differences(queries, np.zeros(10), 20, np.random.default_rng(0)), slope)
    assert len(queries.values) == 21


def _opposed(world, features):
    """Alone, the ranks would go in opposite directions, and Adam's steps would cancel; the mean falls to the left."""
    slope = (3.0, -1.0)[world.rank]
    trace = world.run(fzoos.fzoos(lambda x: slope * x.sum(), np.zeros(2), world, 1, steps=2, features=features))
    return trace, world.ledger.bytes


def test_the_correction_turns_a_rank_towards_the_mean_gradient(ranks):
    ((used, point),), sent = ranks(_opposed, 2, 500)[0]
    alone = fzoos.local_steps(np.zeros(2), lambda x, t: np.full(2, 3 - 2 / t), 2, 0.01)
    other = fzoos.local_steps(np.zeros(2), lambda x, t: np.full(2, -1 + 2 / t), 2, 0.01)
    np.testing.assert_allclose(point, (alone + other) / 2, rtol=0.02)
    assert (used, sent) == (10 + 2 * 6, 8 * (500 + 2))
    np.testing.assert_allclose(ranks(_opposed, 2, 0)[0][0][0][1], 0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words", "rows"),
    [
        ("forward_forward", "--steps 2", 4),
        ("auxiliary_branch", "--steps 1", 3),
        ("particles", "--runs 2 --steps 5", 5),
        ("fzoos", "--queries 70 --ranks 2 --dimensions 3 --features 50", 4),
        ("submodular", "--horizons [5] --ranks 3", 3),
    ],
)
def test_the_command_prints_its_table(name, words, rows, capsys):
    if name == "auxiliary_branch":
        pytest.importorskip("timm")
    command(importlib.import_module(f"recipes.papers.learning.{name}").compare, 1, words.split())
    printed = capsys.readouterr().out
    assert len(printed.splitlines()) == rows + 2
    assert "nan" not in printed
