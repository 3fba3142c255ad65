"""Models of 29 families, called as their users call them: under three names beside DDP, and in a pipeline beside one process."""

import copy

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from tests.lowrank.families import FAMILIES
from tests.support.trainer_tools import flat, on_ranks, trainer
from tests.support.versions import SPLIT_MODELS

pytestmark = [pytest.mark.slow, SPLIT_MODELS]
SAMPLES = 8


def without_noise(name):
    """Build a model that draws no random numbers, and in which no sample sees another."""
    torch.manual_seed(0)
    model = FAMILIES[name][0]()
    for part in model.modules():
        if isinstance(part, nn.Dropout):
            part.p = 0.0
        if isinstance(part, nn.BatchNorm2d):
            part.eval()
        for holder in (part, getattr(part, "config", part)):
            for key, value in vars(holder).items():
                if "drop" in key and isinstance(value, float):
                    setattr(holder, key, 0.0)
    return model


def sample(name, index):
    """Texts have different lengths, and every other one is padded on the left."""
    made = {key: value[index % 2].clone() for key, value in FAMILIES[name][1].items()}
    for key, value in made.items():
        if value.is_floating_point():
            made[key] = value.roll(index, -1)
    if "input_ids" in made:
        mask = torch.arange(10) < 10 - index % 5
        if index % 2 and "pixel_values" not in made:
            mask = mask.flip(0)
        made["attention_mask"] = mask.long()
        made["labels"] = made["input_ids"].masked_fill(~mask, -100)
    return made


class Module(LightningModule):
    def __init__(self, model):
        super().__init__()
        self.model = copy.deepcopy(model)

    def training_step(self, batch):
        output = self.model(**batch)
        if "labels" in batch:
            return output.loss
        logits = getattr(output, "logits", output).flatten(0, -2)
        return cross_entropy(logits, torch.ones(len(logits), dtype=torch.int64))

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.003)


def train(name, model, strategy, devices=2, steps=2):
    """Return the change of the weights, and the last validation loss."""
    module = Module(model)
    loader = DataLoader([sample(name, index) for index in range(SAMPLES)], SAMPLES)
    made = trainer(strategy, devices, max_steps=steps, val_check_interval=steps, check_val_every_n_epoch=None)
    made.fit(module, loader, loader)
    return flat(module, buffers=False) - flat(model, buffers=False), float(made.callback_metrics["val_loss"])


def distance(change, wanted):
    return float((change - wanted).norm() / wanted.norm())


@pytest.mark.parametrize("name", FAMILIES)
def test_replicas_learn_what_they_learn_under_ddp(name):
    model = without_noise(name)
    strategies = ("ddp_find_unused_parameters_true", "gossip", "compressed_ddp", "slow_link")
    first, second = on_ranks(lambda _: [train(name, model, strategy) for strategy in strategies])
    for (own, _), (other, _) in zip(first, second, strict=True):
        assert torch.equal(own, other)
    ddp, gossip, compressed, slow_link = (change for change, _ in first)
    assert distance(gossip, ddp) < 0.01
    assert distance(compressed, ddp) < 0.05
    assert torch.cosine_similarity(slow_link, ddp, dim=0) > 0.3


@pytest.mark.parametrize("name", FAMILIES)
def test_a_pipeline_equals_one_process_and_clapping_stays_near_it(name):
    model = without_noise(name)
    wanted, wanted_loss = train(name, model, "auto", devices=1)

    def job(_):
        link = dopt.pipeline.Clapping("FU", 0.01, dopt.Int8())
        clapping = dopt.PipelineStrategy(activation_link=link, gradient_link=link)
        return train(name, model, "pipeline"), train(name, model, clapping)

    for (change, loss), (compressed, _) in on_ranks(job):
        assert distance(change, wanted) < 1e-3
        assert loss == pytest.approx(wanted_loss, rel=1e-5)
        assert distance(compressed, wanted) < 0.05
