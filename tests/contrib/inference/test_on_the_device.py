"""Inference through ``Trainer.predict`` on the pretended GPU equals the CPU."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_dopt import Int8, ReplicaStrategy
from lightning_dopt.contrib import inference
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.inference_models import diffusers, llama

# isort: split
from recipes.papers.diffusion import DigitDiffusion  # after the skip without diffusers

pytestmark = MARKS


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


class Samples(DigitDiffusion):
    def predict_step(self, noise, batch_idx):
        world, network = self.trainer.strategy.world, self.denoiser(torch.arange(3, device=self.device))
        multistep = diffusers.DPMSolverMultistepScheduler(prediction_type="v_prediction")
        multistep.set_timesteps(5, self.device)
        found = [
            inference.sample(network, self.scheduler(5), noise),
            inference.sample_by_steps(network, self.scheduler(5), noise, world, 2),
            inference.sample_by_steps(network, multistep, noise, world, 2),
            inference.sample_by_patches(network, self.scheduler(5), noise, world, self.model, 2, Int8()),
        ]
        assert {x.device for x in found} == {noise.device}
        return torch.stack(found)


class Drafts(LightningModule):
    def on_predict_start(self):
        self.model = llama(0.0 if self.global_rank else 0.2).to(self.device)

    def predict_step(self, prompt, batch_idx):
        tokens = inference.draft_and_verify(self.model, prompt, self.trainer.strategy.world, 12)
        assert tokens.device == prompt.device
        return tokens


def predicted(place, name, backend):
    torch.manual_seed(0)
    module, batch = (Samples(width=16), torch.randn(3, 1, 8, 8)) if name == "samples" else (Drafts(), torch.arange(3))
    made = place.trainer(ReplicaStrategy(process_group_backend=backend), use_distributed_sampler=False)
    return made.predict(module, DataLoader([batch], None))[0].cpu()


@pytest.mark.parametrize("name", ["samples", "drafts"])
def test_it_equals_the_cpu(name, device):
    expected = device.run(predicted, 2, "cpu", name, None)
    for backend in (None, "gloo"):
        torch.testing.assert_close(device.run(predicted, 2, DEVICE, name, backend), expected, rtol=0, atol=1e-4)
