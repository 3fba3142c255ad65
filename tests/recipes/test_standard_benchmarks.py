"""The networks, partitions, augmentation and schedule of two standard benchmarks."""

from types import SimpleNamespace

import pytest
import torch

from recipes.papers.vision import mcmahan
from recipes.vision import TimmClassifier
from recipes.vision.data import AugmentedSet, PictureSet


def test_the_networks_have_their_published_sizes():
    resnet = TimmClassifier("resnet20", in_chans=3)
    assert sum(map(torch.numel, resnet.parameters())) == 269_722
    assert resnet(torch.ones(2, 3, 32, 32)).shape == (2, 10)
    assert sum(map(torch.numel, mcmahan.network().parameters())) == 199_210


def test_a_client_with_shards_has_at_most_two_classes():
    labels = torch.arange(2000) % 10
    parts = mcmahan.shards(labels, seed=0)
    assert sorted(torch.cat(parts).tolist()) == list(range(2000))
    assert {len(labels[part].unique()) for part in parts} == {1, 2}


@pytest.mark.slow
def test_the_recipe_counts_the_rounds_to_its_target(monkeypatch):
    labels = torch.arange(1000) % 10
    stripes = (255 * torch.eye(28)[labels])[:, None, None].expand(-1, 1, 28, 28).byte()
    monkeypatch.setattr(mcmahan, "mnist", lambda *_: [PictureSet(stripes, labels, torch.zeros(1), torch.ones(1))] * 2)
    (row,) = mcmahan.compare(0, split="iid", lr=(0.5,), rounds=60)
    assert 1 < row["rounds to 97 %"] < 60


def test_crops_shift_by_four_pixels_and_flips_mirror():
    image = torch.zeros(1, 1, 32, 32, dtype=torch.uint8)
    image[0, 0, 10, 5] = 255
    batch, _ = AugmentedSet(image, torch.zeros(1), torch.zeros(1), torch.ones(1)).__getitems__([0] * 400)
    *_, rows, columns = batch.nonzero().T.tolist()
    assert set(rows) == set(range(6, 15))
    assert set(columns) == {*range(1, 10), *range(22, 31)}


def test_the_schedule_warms_up_and_decays_twice():
    module = TimmClassifier("resnet20", schedule="steps")
    module.trainer = SimpleNamespace(estimated_stepping_batches=300)
    factor = module.configure_optimizers()[1][0]["scheduler"].lr_lambdas[0]
    assert [factor(step) for step in (0, 4, 149, 150, 225)] == pytest.approx([0.2, 1, 1, 0.1, 0.01])
