"""Parallel sampling against closed forms and one process; drafted tokens against the large model's own."""

from __future__ import annotations

import os

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_dopt import Int8, ReplicaStrategy
from lightning_dopt.contrib import inference
from tests.support.inference_models import diffusers, llama
from tests.support.trainer_tools import quiet, trainer

pytest.importorskip("transformers.models.llama.modeling_llama")  # before ranks are forked

from recipes.papers import mmd_flow
from recipes.papers.diffusion import DigitDiffusion, guided_noise

# ---------------------------------------------------------------------- by steps


def gaussian(kind="DDIMScheduler", steps=50):
    """A scheduler, the exact noise prediction for data from N(2, 1/4) with the list of its calls, and noise."""
    scheduler = getattr(diffusers, kind)(beta_schedule="scaled_linear", beta_start=0.00085, beta_end=0.012)
    scheduler.register_to_config(clip_sample=False)
    scheduler.set_timesteps(steps)
    calls = []

    def denoiser(x, timestep):
        calls.append(int(timestep))
        alpha = scheduler.alphas_cumprod[int(timestep)].double()
        return (1 - alpha).sqrt() * (x - 2 * alpha.sqrt()) / (alpha / 4 + 1 - alpha)

    return scheduler, denoiser, calls, torch.linspace(-2, 2, 9, dtype=torch.float64)[:, None]


def by_steps(world, kind):
    scheduler, denoiser, calls, noise = gaussian(kind)
    return inference.sample_by_steps(denoiser, scheduler, noise, world), len(calls), world.ledger.bytes


def written_out(n):
    """The paper's protocol with ``n`` ranks in one loop."""
    scheduler, denoiser, _, x = gaussian()
    kept, guesses = [None] * n, None
    for k, timestep in enumerate(scheduler.timesteps):
        turn = (k - 5) % n
        if k < 5:
            kept = [denoiser(x, timestep)] * n
        else:
            guesses = [x] * n if turn == 0 else guesses
            kept[turn] = denoiser(guesses[turn], timestep)
            guesses = [scheduler.step(kept[r], timestep, guesses[r]).prev_sample for r in range(n)]
        x = scheduler.step(kept[turn if k >= 5 else 0], timestep, x).prev_sample
    return x


@pytest.mark.parametrize(("n", "calls"), [(1, 50), (2, 28), (3, 20)])
def test_sampling_by_steps_is_the_papers_protocol(n, calls, ranks):
    scheduler, denoiser, _, noise = gaussian()
    plain, results = inference.sample(denoiser, scheduler, noise), ranks(by_steps, n, "DDIMScheduler")
    assert all(torch.equal(samples, written_out(n)) for samples, _, _ in results)
    assert results[0][1] == calls
    assert results[0][2] == (calls - 5) * (n - 1) * noise.nbytes
    assert torch.equal(results[0][0], plain) == (n == 1)
    torch.testing.assert_close(results[0][0], plain, rtol=0, atol=0.01)
    torch.testing.assert_close(plain, 2 + noise / 2, rtol=0, atol=0.15)


@pytest.mark.parametrize("kind", ["DPMSolverMultistepScheduler", "DDPMScheduler"])
def test_schedulers_may_have_a_history_or_draw_noise(kind, ranks):
    scheduler, denoiser, _, noise = gaussian(kind)
    plain = inference.sample(denoiser, scheduler, noise)
    torch.testing.assert_close(ranks(by_steps, 2, kind)[1][0], plain, rtol=0, atol=0.1)


def own_noise(world):
    scheduler, denoiser, _, noise = gaussian()
    with pytest.raises(ValueError, match="use_distributed_sampler=False"):
        inference.sample_by_steps(denoiser, scheduler, noise + world.rank, world)


def test_ranks_with_different_noise_are_refused(ranks):
    ranks(own_noise, 2)


# ---------------------------------------------------------------------- by patches


def transformer():
    torch.manual_seed(0)
    module = DigitDiffusion(width=16).double().eval()
    return module, module.denoiser(torch.arange(3)), module.scheduler(12), torch.randn(3, 1, 8, 8, dtype=torch.float64)


def by_patches(world, warmup, codec=None):
    module, denoiser, scheduler, noise = transformer()
    samples = inference.sample_by_patches(denoiser, scheduler, noise, world, module.model, warmup, codec)
    return samples, world.ledger.entries["sequence/keys"].bytes


def stale_in_one_process(warmup):
    """Each half of the patches attends to its own keys, and to those that the other half had in the step before."""
    _, denoiser, scheduler, noise = transformer()
    usual, seen = torch.nn.functional.scaled_dot_product_attention, []

    def attend(query, key, value, **options):
        seen.append(torch.stack([key, value]))
        old = seen[-1] if len(seen) <= 2 * warmup else seen[-3]
        first, second = (torch.cat([a[..., :8, :], b[..., 8:, :]], -2) for a, b in ((seen[-1], old), (old, seen[-1])))
        return torch.cat([usual(query[..., :8, :], *first), usual(query[..., 8:, :], *second)], -2)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.nn.functional, "scaled_dot_product_attention", attend)
        return inference.sample(denoiser, scheduler, noise)


def test_patches_with_a_warm_up_over_all_steps_equal_one_process(ranks):
    _, denoiser, scheduler, noise = transformer()
    torch.testing.assert_close(ranks(by_patches, 3, 12)[2][0], inference.sample(denoiser, scheduler, noise))


def test_patches_attend_to_the_keys_of_the_step_before(ranks):
    stale, sent = ranks(by_patches, 2, 2)[0]
    torch.testing.assert_close(stale, stale_in_one_process(2), rtol=0, atol=1e-10)
    effect = (stale - stale_in_one_process(12)).abs().max()
    assert effect > 1e-5
    compressed, fewer = ranks(by_patches, 2, 2, Int8())[0]
    assert 0 < (compressed - stale).abs().max() < effect / 5
    assert fewer < sent / 2


def test_a_u_net_is_refused():
    with pytest.raises(ValueError, match="use sample_by_steps"):
        inference.sample_by_patches(None, None, torch.zeros(1), None, torch.nn.GroupNorm(1, 1))


# ---------------------------------------------------------------------- drafts


class Answers(LightningModule):
    def __init__(self, disturbed, **options):
        super().__init__()
        self.disturbed, self.options = disturbed, options

    def on_predict_start(self):
        self.model = llama(0.0 if self.global_rank else self.disturbed)

    def predict_step(self, batch, batch_idx):
        return inference.draft_and_verify(self.model, batch, self.trainer.strategy.world, 30, **self.options)


def answered(world, disturbed, options):
    os.environ["LOCAL_RANK"] = str(world.rank)
    quiet()
    made = trainer(ReplicaStrategy(), use_distributed_sampler=False)
    module = Answers(disturbed, **options)
    (tokens,) = made.predict(module, DataLoader([torch.tensor([5, 6, 7])], None))
    return tokens.tolist(), made.strategy.world.ledger.bytes


@pytest.mark.slow
def test_drafted_tokens_are_those_of_the_large_model(ranks):
    expected = llama().generate(torch.tensor([[5, 6, 7]]), max_new_tokens=30, do_sample=False)[0, 3:].tolist()
    trips = {}
    for disturbed in (0.0, 0.2, 5.0):
        device, server = ranks(answered, 2, disturbed, {})
        assert device[0] == server[0] == expected
        trips[disturbed] = server[1] // 8
    assert 6 == trips[0.0] < trips[0.2] < trips[5.0] <= 30
    stop = expected[7]
    assert ranks(answered, 2, 0.0, {"stop": [stop]})[0][0] == expected[: expected.index(stop) + 1]


# ---------------------------------------------------------------------- recipes


def test_guided_noise_moves_against_the_difference_of_predictions_and_keeps_its_norm():
    scheduler, noise = gaussian()[0], torch.randn(3, 16)
    toward, same = (lambda x, t: torch.ones_like(x)), (lambda x, t: torch.zeros_like(x))
    rescaled = guided_noise(same, same, scheduler, noise, variance=0.0)
    torch.testing.assert_close(rescaled, 4 * torch.nn.functional.normalize(noise))
    moved = guided_noise(toward, same, scheduler, noise, steps=1, variance=0.0)
    torch.testing.assert_close(moved, 4 * torch.nn.functional.normalize(noise - 0.5 / 4))


def flowed(world):
    data = mmd_flow.ring(101, 0).double() + 3
    means = mmd_flow.mean_features(lambda x, level: x, data[world.rank :: world.size], world)
    return mmd_flow.flow(lambda x, level: x, means, torch.randn(20, 2, dtype=torch.float64), rate=0.1), data.mean(0)


def test_with_identity_features_particles_reach_the_mean_of_the_data_of_all_ranks(ranks):
    (alone, mean), (together, _) = ranks(flowed, 1)[0], ranks(flowed, 2)[0]
    torch.testing.assert_close(alone.mean(0), mean)
    torch.testing.assert_close(together, alone)
