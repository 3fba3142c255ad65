"""GIFD searches the latent of a generator, then its features within l1 balls."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn.functional import normalize

from lightning_dopt import CompressedDDPStrategy
from lightning_dopt.callbacks import LeakageAudit
from lightning_dopt.privacy.audit import GenerativePrior, Prior, Target, View, audit, reconstruct
from lightning_dopt.privacy.audit.generator import onto_l1_ball
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer


def attacked(x):
    """A linear model with its input as gradient, so that matching gradients means matching directions."""
    model = nn.Linear(x.shape[1], 1, bias=False)
    view = View({"weight": x.clone()}, {"weight": model.weight.detach().clone()}, [(x,)])
    return model, lambda batch: model(batch[0]).sum(), view


def found(x, layers, radii, iterations=60):
    prior = GenerativePrior(layers, 2, radii)
    return reconstruct(Target(*attacked(x)), (x,), torch.ones_like(x), iterations=iterations, generator=prior)


@pytest.fixture
def layers():
    """The range of the latent is a circle in the first two of four coordinates."""
    first = nn.Linear(2, 4, bias=False)
    nn.init.eye_(first.weight)
    return [first, nn.Identity(), nn.Identity()]


@pytest.mark.slow
def test_radius_zero_equals_the_latent_search(layers):
    x = torch.tensor([[1.0, -0.5, 0.6, 0.0]])
    latent = found(x, layers, [])
    assert torch.equal(found(x, layers, [0.0, 0.0]), latent)
    torch.testing.assert_close(
        found(x, layers, [], 300), 2**0.5 * normalize(x * torch.tensor([1, 1, 0, 0])), atol=0.01, rtol=0
    )


@pytest.mark.slow
def test_later_layers_reach_beyond_the_range_as_far_as_their_radii_allow(layers):
    x = torch.tensor([[1.0, -0.5, 0.6, 0.0]])
    latent = found(x, layers, [])
    assert float((found(x, layers, [0.1]) - latent).abs().sum()) == pytest.approx(0.1, abs=1e-5)
    assert float((found(x, layers, [0.1, 0.2]) - latent).abs().sum()) == pytest.approx(0.3, abs=0.01)
    assert float(torch.cosine_similarity(found(x, layers, [5.0]), x)) > 0.9999


def test_projection_onto_the_ball():
    center, offsets = torch.ones(2, 1, 3), torch.tensor([[[3.0, -2.0, 0.5]], [[0.5, -0.5, 0.0]]])
    expected = torch.tensor([[[1.5, -0.5, 0.0]], [[0.5, -0.5, 0.0]]])
    torch.testing.assert_close(onto_l1_ball(center + offsets, center, 2.0), center + expected)


def test_refusals(layers):
    with pytest.raises(ValueError, match="must be fewer than the 3 layers"):
        GenerativePrior(layers, 2, [1, 2, 3])
    with pytest.raises(ValueError, match=r"shape \(4,\), but the model takes \(5,\)"):
        found(torch.ones(1, 5), layers, [])
    with pytest.raises(ValueError, match="another attack than 'score'"):
        audit(*attacked(torch.ones(1, 4)), Prior(), "score", generator=GenerativePrior(layers, 2))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_the_callback_searches_with_the_generator_and_leaves_training_alone(layers):
    class Counted(GenerativePrior):
        searches = 0

        def search(self, *args):
            self.searches += 1
            return super().search(*args)

    def job(rank):
        prior, ends = Counted(layers, 2, [1.0]), []
        for callbacks in ([], [LeakageAudit(2, "sme", iterations=3, generator=prior)]):
            module = Regressor()
            trainer(CompressedDDPStrategy(), max_steps=4, callbacks=callbacks).fit(module, regression())
            ends.append(flat(module))
        return torch.equal(*ends), prior.searches

    assert on_ranks(job) == [(True, 3), (True, 0)]
