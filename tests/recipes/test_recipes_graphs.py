"""Networks on graphs: each equals something simpler, and takes a user's own ``Data``."""

import copy

import pytest
import torch

pytest.importorskip("torch_geometric")

from torch_geometric.data import Batch, Data
from torch_geometric.utils import to_dense_adj

from recipes.papers.experiment import command, fit
from recipes.papers.graphs import drew, hogwild, structure, tide
from recipes.papers.graphs.data import DigitGraph, Graphs, chain, counted, ring
from recipes.papers.graphs.energy import EnergyGNN, minimize
from recipes.papers.graphs.module import NodeClassifier, ResidualGCN
from tests.support.graphs import random_graph

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning")


def laplacian(graph):
    adjacency = to_dense_adj(graph.edge_index, max_num_nodes=graph.num_nodes)[0].double()
    return adjacency.sum(1).diag() - adjacency


@pytest.mark.slow
def test_shares_divide_the_labels_of_the_digits():
    data = DigitGraph(shares=2)
    (whole,), (one, other) = data.val_graphs, data.train_graphs
    assert whole.y[whole.train_mask].bincount().tolist() == [10] * 10
    assert torch.equal(one.train_mask.int() + other.train_mask.int(), whole.train_mask.int())
    assert torch.equal(whole.val_mask, ~whole.train_mask)
    assert (whole.y[whole.edge_index[0]] == whole.y[whole.edge_index[1]]).float().mean() > 0.95


def test_masks_of_several_splits_are_refused():
    with pytest.raises(ValueError, match=r"Data\.train_mask"):
        counted(Data(x=torch.ones(3, 1), train_mask=torch.ones(3, 10, dtype=torch.bool)), "train_mask")


@pytest.mark.parametrize("parts", [2, 3, 4])
def test_spectral_parts_of_a_shuffled_path_are_its_pieces(parts):
    edges = torch.randperm(24)[chain(24, 0).edge_index]
    owners = structure.partition(edges, 24, parts)
    assert owners.bincount().tolist() == [24 // parts] * parts
    assert (owners[edges[0]] != owners[edges[1]]).sum() == 2 * (parts - 1)


@pytest.mark.parametrize(
    ("nu", "reach"),
    [(1, [1, 2, 3, 4, 5, 6]), (2, [1, 3, 5, 7, 9, 11]), (3, [1, 3, 6, 9, 12, 15]), (None, [1, 3, 6, 10, 15, 21])],
)
def test_drew_sees_as_far_as_its_delay_allows(nu, reach):
    net = drew.DRew(1, 1, layers=6, width=1, nu=nu)
    for weight in net.weights:
        torch.nn.init.ones_(weight)
    states = net.embed(torch.eye(30)[:, :1], chain(30, 0).edge_index)
    assert [int(state.nonzero()[:, 0].max()) for state in states[1:]] == reach


def test_drew_equals_its_equation_on_a_ring():
    net, states = drew.DRew(1, 1, layers=3, width=2, nu=2), [torch.randn(9, 2)]
    for t, weights in enumerate(net.weights):
        delayed = [states[t - max(k - 2, 0)] @ weights[k - 1] for k in range(1, t + 2)]
        states.append(states[t] + sum((x.roll(k, 0) + x.roll(-k, 0)) / 2 for k, x in enumerate(delayed, 1)).relu())
    torch.testing.assert_close(net.embed(states[0], ring(9, 0).edge_index), states)


def test_tide_equals_the_matrix_exponential():
    graph, diffusion = random_graph(12), tide.Diffusion(3).double()
    times = [0.0, 0.7, 3.0]
    diffusion.load_state_dict({"time": torch.tensor(times), "alpha": torch.tensor(0.5), "beta": torch.tensor(0.25)})
    heat = [torch.matrix_exp(-t * laplacian(graph)) @ x for t, x in zip(times, graph.x.T, strict=True)]
    found = diffusion(graph.x, *structure.spectrum(graph.edge_index, 12, 12))
    torch.testing.assert_close(found, torch.stack(heat, 1) - 0.25 * graph.x)


def test_the_reference_tide_equals_its_dense_equations():
    graph, net = random_graph(12), tide.ReferenceTIDE(3, 4, width=2, eigenvectors=12).double().eval()
    times = [-0.4, 0.7]
    state = {"time": torch.tensor(times), "alpha": torch.tensor(0.5), "beta": torch.tensor(0.25)}
    net.diffusions[0].load_state_dict(state)

    def normalized(matrix):
        scale = matrix.sum(1).rsqrt().nan_to_num(posinf=0)  # a node may have no edge
        return scale[:, None] * matrix * scale

    once, x = normalized(to_dense_adj(graph.edge_index, max_num_nodes=12)[0].double()), net.encoder(graph.x)
    y = torch.stack([torch.matrix_exp(-t * once) @ channel for t, channel in zip(times, x.T, strict=True)], 1) - x / 4
    mixed = normalized(once + torch.eye(12)) @ net.convolutions[0].lin(y) + net.convolutions[0].bias
    torch.testing.assert_close(net(graph), net.decoder(x + mixed.relu()))
    values = structure.adjacency_spectrum(graph.edge_index, 12, 5)[0]
    torch.testing.assert_close(values.abs(), torch.linalg.svdvals(once)[:5])
    with pytest.raises(ValueError, match="takes one graph"):
        net(Batch.from_data_list([graph, graph]))


def test_tide_begins_with_its_input_and_ends_with_the_mean_of_each_component():
    two, x = Batch.from_data_list([ring(5, 0), ring(6, 0)]), torch.randn(11, 2).double()
    pairs = structure.spectrum(two.edge_index, 11, 128)
    torch.testing.assert_close(tide.Diffusion(2)(x, *pairs), x)
    torch.testing.assert_close(tide.Diffusion(2, -5.0)(x, *pairs), x)
    means = torch.stack([x[:5].mean(0), x[5:].mean(0)])[two.batch]
    torch.testing.assert_close(tide.Diffusion(2, 50.0)(x, *pairs), means)


def test_the_sparse_solver_finds_the_spectrum(monkeypatch):
    monkeypatch.setattr(structure, "DENSE", 10)
    graph = random_graph(41)
    values, vectors = structure.spectrum(graph.edge_index, 41, 5)
    torch.testing.assert_close(values.sort().values, torch.linalg.eigvalsh(laplacian(graph))[:5])
    torch.testing.assert_close(laplacian(graph) @ vectors, vectors * values)


def quadratic(own, seen, graph):
    """``|h - x|^2 / 2 + h' L h / 2``, with half of each edge's term at each of its ends."""
    targets = graph.edge_index[1]
    return ((own - graph.x).square().sum(1) / 2).index_add(0, targets, (own[targets] - seen).square().sum(1) / 4)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 2, 10])
def test_any_delay_reaches_the_closed_form(delay):
    graph = random_graph(12)
    exact, start = torch.linalg.solve(torch.eye(12) + laplacian(graph), graph.x), torch.zeros_like(graph.x)
    torch.testing.assert_close(minimize(quadratic, graph, start, 1e-10), exact)
    found = hogwild.descend(quadratic, graph, start, hogwild.Clock(graph, delay), 0.08, 700)
    torch.testing.assert_close(found, exact, atol=1e-4, rtol=0)


def test_messages_are_as_old_as_the_delay_allows():
    clock, ages, awake = hogwild.Clock(chain(9, 0), 3), set(), []
    for now in range(1, 30):
        awake.append(clock.tick())
        ages |= set((now - clock.deliver("time", torch.full((16, 1), now))).flatten().tolist())
    awake = torch.stack(awake)
    assert ages == {0, 1, 2, 3}
    assert (awake[1:] | awake[:-1]).all()
    assert not awake.all()


def shaken_energy_net():
    net = EnergyGNN(3, 4, hidden=3, beta=1.0, edge_features=2, tolerance=1e-10).double()
    for parameter in net.parameters():
        parameter.data += 0.3 * torch.randn_like(parameter)
    graph = random_graph(6)
    graph.edge_attr = torch.randn(graph.num_edges, 2).double()
    return net, graph


@pytest.mark.slow
def test_the_learned_energy_is_strongly_convex_and_stale_nodes_reach_its_minimum():
    net, graph = shaken_energy_net()
    minimum = net.embed(graph).detach()
    found = hogwild.descend(net.energy, graph, torch.zeros_like(minimum), hogwild.Clock(graph, 3), 0.1, 300)
    torch.testing.assert_close(found, minimum, atol=1e-5, rtol=0)
    for parameter in net.parameters():
        torch.nn.init.normal_(parameter)
    for at in torch.randn(3, 6, 2).double():
        hessian = torch.autograd.functional.hessian(lambda h: net.energy(h, h[graph.edge_index[0]], graph).sum(), at)
        assert torch.linalg.eigvalsh(hessian.view(12, 12)).min() > 1 - 1e-9


@pytest.mark.slow
def test_implicit_gradients_equal_finite_differences():
    net, graph = shaken_energy_net()
    net(graph).square().sum().backward()
    directions, losses = [torch.randn_like(p) for p in net.parameters()], []
    for step in (1e-5, -1e-5):
        moved = copy.deepcopy(net)
        for parameter, direction in zip(moved.parameters(), directions, strict=True):
            parameter.data += step * direction
        losses.append(moved(graph).square().sum().item())
    slope = sum((p.grad * direction).sum() for p, direction in zip(net.parameters(), directions, strict=True))
    assert slope.item() == pytest.approx((losses[0] - losses[1]) / 2e-5, rel=1e-5)


def test_a_minimum_that_is_not_reached_is_reported():
    graph = random_graph(6)
    with pytest.warns(UserWarning, match="not reached"):
        minimize(quadratic, graph, torch.zeros_like(graph.x), 0.0)


def test_a_layered_network_is_exact_only_without_delay():
    graph, net = random_graph(12), ResidualGCN(3, 4, layers=3).double()
    found = [net.decoder(hogwild.run_layers(net, graph, hogwild.Clock(graph, delay))) for delay in (0, 2)]
    torch.testing.assert_close(found[0], net(graph))
    assert (found[1] - found[0]).abs().max() > 0.01


NETWORKS = {
    "drew": lambda: drew.DRew(3, 4, layers=3),
    "tide": lambda: tide.TIDE(3, 4, blocks=2, eigenvectors=5),
    "energy": lambda: EnergyGNN(3, 4, beta=0.5, tolerance=1e-8),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", NETWORKS)
def test_own_graphs_train_and_do_not_mix_in_a_batch(name):
    graphs, module = [random_graph(nodes) for nodes in (7, 10)], NodeClassifier(NETWORKS[name]().double())
    del graphs[0].train_mask, graphs[1].train_mask
    batch = Batch.from_data_list(graphs)
    data = Graphs(graphs, batch_size=2)
    with torch.inference_mode():  # as a validation before training, which fills the caches
        before = module.training_step(batch, 0)
        torch.testing.assert_close(module(batch), torch.cat([module(graph) for graph in graphs]))
    trainer = fit(module, data, 3, precision="64-true", limit_val_batches=1)
    assert trainer.callback_metrics["val/loss"].isfinite()
    assert module.training_step(batch, 0) < before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "words", "rows"),
    [
        (drew, "--sizes [4] --steps 2", 4),
        (tide, "--times [1] --steps 1 --factors [1]", 4),
        (hogwild, "--length 3 --steps 2 --delays [1] --ticks 3", 2),
    ],
    ids=["drew", "tide", "hogwild"],
)
def test_the_command_prints_its_table(recipe, words, rows, capsys):
    command(recipe.compare, 1, words.split())
    printed = capsys.readouterr().out
    assert len(printed.splitlines()) == rows + 2
    assert "nan" not in printed
