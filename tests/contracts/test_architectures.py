"""Models of 29 families, called as their users call them, in a pipeline beside one process."""

import copy

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from tests.lowrank.families import FAMILIES
from tests.support.trainer_tools import flat, on_ranks, trainer
from tests.support.versions import SPLIT_MODELS
from tests.sweeps.architectures import SAMPLES, loss_on, sample, without_noise

pytestmark = [pytest.mark.slow, SPLIT_MODELS]


class Module(LightningModule):
    def __init__(self, model):
        super().__init__()
        self.model = copy.deepcopy(model)

    def training_step(self, batch):
        return loss_on(self.model, batch)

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


@pytest.mark.pretrained
def test_a_pretrained_model_in_a_pipeline_equals_one_process():
    transformers = pytest.importorskip("transformers")
    model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    _, wanted = train("GPT-2", model, "auto", devices=1)
    losses = on_ranks(lambda _: train("GPT-2", model, "pipeline")[1], timeout=200)
    assert losses == pytest.approx([wanted] * 2, rel=1e-4)
