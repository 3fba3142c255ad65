"""Placement against a planted one and an exhaustive search; a reordered model computes the same."""

from __future__ import annotations

import itertools

import pytest
import torch

from lightning_dopt.strategies.sharded.experts import Routes, record_routes, reorder_experts
from tests.strategies.sharded.experts.models import mixture, texts

pytest.importorskip("scipy.optimize")


def planted(layers=4, experts=8, ranks=4, tokens=2000):
    """Tokens stay with their rank, and the experts of each layer have random numbers."""
    home = torch.randint(ranks, (tokens,))
    chosen = home * (experts // ranks) + torch.randint(experts // ranks, (layers, tokens))
    names = torch.stack([torch.randperm(experts) for _ in range(layers)])
    return Routes(names.gather(1, chosen)[..., None], experts)


@pytest.mark.slow
def test_a_planted_placement_is_found():
    routes = planted()
    placement = routes.place(4)
    assert routes.crossings(routes.in_order(4)) > 0.5
    assert routes.crossings(placement) == 0
    assert all(layer.bincount().tolist() == [2] * 4 for layer in placement)


@pytest.mark.slow
@pytest.mark.parametrize("max_load", [1.25, 2.0])
def test_it_is_the_best_placement_within_the_bound_on_load(max_load):
    """Experts 0 and 1 are busy, and follow each other."""
    busy = torch.rand(500) < 0.75
    routes = Routes((torch.randint(2, (3, 500)) + 2 * ~busy)[..., None], 4)
    layouts = set(itertools.permutations([0, 0, 1, 1]))
    every = [torch.tensor(rows) for rows in itertools.product(layouts, repeat=3)]
    best = min(routes.crossings(each) for each in every if routes.load(each) <= max_load)
    placement = routes.place(2, max_load)
    assert routes.load(placement) <= max_load
    assert routes.crossings(placement) == best
    assert (best == 0) == (max_load == 2.0)
    with pytest.warns(
        UserWarning, match=r"3 layer\(s\) have such busy experts that a rank gets a load of up to 1.[56]"
    ):
        assert routes.load(routes.place(4, 1.1)) == routes.load(routes.in_order(4))


@pytest.mark.slow
@pytest.mark.parametrize("family", ["mixtral", "qwen2_moe"])
@torch.no_grad()
def test_a_reordered_model_computes_the_same_with_the_placement_in_order(family):
    model, batch = mixture(family).eval(), next(iter(texts(20, batch=20)))
    with record_routes(model) as routes:
        before = model(batch).logits
    placement = routes.place(2, max_load=1.5, starts=2)
    reorder_experts(model, placement)
    with record_routes(model) as after:
        torch.testing.assert_close(model(batch).logits, before, rtol=0, atol=1e-5)
    assert after.crossings(after.in_order(2)) == routes.crossings(placement) < routes.crossings(routes.in_order(2))


def test_a_router_that_depends_on_the_order_is_refused_and_the_model_stays():
    model = mixture()
    model.model.layers[1].mlp.gate.register_forward_hook(lambda _, x, y: (y[0], y[1], y[2] // 2))
    before = torch.nn.utils.parameters_to_vector(model.parameters()).clone()
    with pytest.raises(ValueError, match=r"layers\.1\.mlp\.experts' depends on the order"):
        reorder_experts(model, torch.tensor([[1, 0, 0, 1], [1, 1, 0, 0]]))
    assert torch.equal(torch.nn.utils.parameters_to_vector(model.parameters()), before)
