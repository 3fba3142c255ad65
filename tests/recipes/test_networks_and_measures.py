"""The recipes for coarse links, depth, measures and the audit's generator: their oracles, and their commands in small."""

from __future__ import annotations

import importlib
import math

import pytest
import torch
from lightning_dopt.recipes.papers.digits import digits
from lightning_dopt.recipes.papers.experiment import command
from lightning_dopt.recipes.papers.measures import sharpness
from lightning_dopt.recipes.papers.networks import depth, smooth
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt.strategies.pipeline.runtime import Direct
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = pytest.mark.filterwarnings("ignore")


def test_near_zero_the_derivative_of_relu_errs_63_times_as_much_as_that_of_gelu():
    """With a mean noise ``e``, ReLU's flips with the chance ``e / 0.02``, and GELU's moves by ``e sqrt(2 / pi)``."""
    noise = 1 / 127 / 4
    assert smooth.slope_error("relu", 8) == pytest.approx(noise / 0.02, rel=0.03)
    assert smooth.slope_error("gelu", 8) == pytest.approx(noise * math.sqrt(2 / math.pi), rel=0.03)


@pytest.mark.slow
def test_the_link_in_one_process_equals_a_pipeline():
    pixels, labels = (part[:16] for part in digits())
    codec = dopt.Int4(32)  # one block per picture, so that their order does not matter

    def made():
        torch.manual_seed(0)
        module = smooth.SmoothClassifier(lr=0.5)
        module.optimizer = "sgd"
        return module

    def job(rank):
        module = made()
        strategy = dopt.PipelineStrategy(split=[1], network="net", num_microbatches=1, activation_link=Direct(codec))
        trainer(strategy, max_steps=1).fit(module, DataLoader(TensorDataset(pixels, labels), 16))
        return flat(module)

    module = made()
    cross_entropy(smooth.linked(module.net, codec, pixels), labels).backward()
    module.configure_optimizers().step()
    torch.testing.assert_close(on_ranks(job)[0], flat(module), rtol=0, atol=1e-6)


@pytest.mark.slow
def test_shaped_activations_keep_gradients_from_exploding_at_depth_100():
    assert abs(depth.slope(depth.DeepClassifier())) < 0.02
    assert depth.slope(depth.DeepClassifier(exponent=0.0)) < -0.05


@pytest.mark.slow
def test_the_flows_sharpness_falls_to_the_bound_while_the_loss_oscillates():
    w = torch.tensor([2.0, 1.5, 0.6, 0.4], dtype=torch.float64, requires_grad=True)
    found = sharpness.descend(lambda: 0.5 * (w.prod() - 1).square(), [w], 40, 4)
    assert found["steps in which the loss rises"] > 3
    assert found["largest rise of the flow's sharpness"] == 0
    assert found["its last"] == pytest.approx(1, abs=0.05)


def test_the_bound_of_the_gap_on_a_quadratic():
    from lightning_dopt.recipes.papers.measures.lojasiewicz import gap_bound

    from lightning_dopt.contrib.measures import fit_lojasiewicz

    # The loss 3 x^2 / 2 is 1 at the distance sqrt(2 / 3) from its minimum.
    fit = fit_lojasiewicz([1.5 * x**2 for x in (1, 2, 3)], [3 * x for x in (1, 2, 3)])
    assert gap_bound(fit, 100, 16) == pytest.approx((2 / 3 + 4) / 10)
    assert gap_bound(fit._replace(exponent=1.5), 100, 16) == float("inf")


SMALL = {
    "networks.binary": ("--steps=2 --rates=[0.1]", 4),
    "networks.smooth": ("--steps=2", 4),
    "networks.depth": ("--steps=1 --depth=3 --rates=[0.01]", 4),
    "measures.sharpness": ("--steps=1 --every=1 --samples=2", 2),
    "measures.lojasiewicz": ("--steps=5", 6),
    "corrections.mixing": ("--steps=2", 9),
    "llm.t3": ("--ranks=2 --gbit=[100]", 3),
    "llm.fsmoe": ("--chunks=[1]", 5),
    "tuning.teleports": ("--steps=2 --at=[1] --rates=[0.01]", 6),
    "measures.conflicts": ("--steps=4 --ratios=[0.3] --rates=[0.01]", 1),
    "audit.generator": ("--steps=2 --iterations=1 --messages=1", 5),
    "gradient_coding": ("--jobs=2 --ranks=4", 7),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SMALL)
def test_commands(name, capsys):
    words, rows = SMALL[name]
    command(
        importlib.import_module(f"lightning_dopt.recipes.papers.{name}").compare, words=[*words.split(), "--seeds=1"]
    )
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == rows + 2
    assert not {"nan", "inf"} & set(" ".join(lines).split())


@pytest.mark.pretrained
def test_the_lens_finds_the_target_in_distilgpt2():
    pytest.importorskip("transformers")
    from lightning_dopt.recipes.papers.measures import lens

    rows = lens.compare(0)
    assert sum(row["top tokens"].startswith("`' Rome'`") for row in rows) >= 4
    assert all(row["with random weights"].startswith("`' Rome'`") for row in rows)
    assert [row["rank, of 7 tokens"] for row in rows] == [7, 7, 7, 7, 7, 1]
