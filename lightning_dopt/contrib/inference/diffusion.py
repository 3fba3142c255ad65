"""Diffusion sampling with a scheduler of ``diffusers``: on one rank, by steps on several, or by patches on several."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.random import forked_random
from lightning_dopt.comm.world import World
from lightning_dopt.compress.base import Compressor
from lightning_dopt.contrib.inference.patches import StalePatches
from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError

Denoiser = Callable[[Tensor, Tensor], Tensor]
"""Takes noisy samples and a timestep, and returns what the scheduler's ``step`` takes."""


def _predict(denoiser: Denoiser, scheduler: Any, x: Tensor, timestep: Tensor) -> Tensor:
    return denoiser(scheduler.scale_model_input(x, timestep), timestep)


@torch.no_grad()
def sample(denoiser: Denoiser, scheduler: Any, noise: Tensor) -> Tensor:
    """Sample on this rank alone.

    Args:
        denoiser: The network, with its conditions and guidance.
        scheduler: After ``set_timesteps``. It is copied, so it can be used again.
        noise: The start, with the deviation ``scheduler.init_noise_sigma``.
    """
    scheduler, x = copy.deepcopy(scheduler), noise
    for timestep in scheduler.timesteps:
        x = scheduler.step(_predict(denoiser, scheduler, x, timestep), timestep, x).prev_sample
    return x


@torch.no_grad()
def sample_by_steps(denoiser: Denoiser, scheduler: Any, noise: Tensor, world: World, warmup: int = 5) -> Tensor:
    """Sample with one denoising step on each rank at the same time (ParaStep). Collective; all ranks get the samples.

    After the warm-up, ``n`` ranks take ``n`` steps in a round. Rank ``r`` guesses the samples of step ``r`` by reusing its own
    last prediction ``r`` times, and calls the network on that guess. The ranks gather their predictions, and all take the ``n``
    steps with them. So a rank calls the network ``warmup + (steps - warmup) / n`` times.

    Args:
        denoiser: See :func:`sample`; equal on all ranks.
        scheduler: See :func:`sample`.
        noise: See :func:`sample`; equal on all ranks.
        world: The ranks.
        warmup: First steps, at least 1, that every rank takes by itself: predictions change most there.

    Raises:
        ValueError: ranks have different noise, or end with different samples.

    Source: Wang et al., "Communication-Efficient Diffusion Denoising Parallelization via Reuse-then-Predict Mechanism", arXiv
    2505.14741. There rank 0 collects the predictions and broadcasts the samples. Gathering gives the same samples after one
    latency instead of two, and lets every rank keep the history of a multistep scheduler.
    """
    check_int("sample_by_steps", "warmup", warmup, 1)
    _refuse_unequal("sample_by_steps", noise, world)
    scheduler, x = copy.deepcopy(scheduler), noise
    timesteps = list(scheduler.timesteps)
    for timestep in timesteps[:warmup]:
        own = _predict(denoiser, scheduler, x, timestep)
        x = scheduler.step(own, timestep, x).prev_sample
    for first in range(warmup, len(timesteps), world.size):
        steps = timesteps[first : first + world.size]
        if world.rank < len(steps):
            own = _predict_ahead(denoiser, scheduler, x, steps[: world.rank + 1], own)
        predictions = world.all_gather(own.reshape(-1), "predictions").wait()
        for timestep, prediction in zip(steps, predictions, strict=False):
            x = scheduler.step(prediction.view(own.shape), timestep, x).prev_sample
    _refuse_unequal("sample_by_steps", x, world)
    return x


def _predict_ahead(denoiser: Denoiser, scheduler: Any, x: Tensor, steps: list[Tensor], last: Tensor) -> Tensor:
    """Return the prediction for the last of some steps, after taking the others with an old prediction."""
    ahead = copy.deepcopy(scheduler)
    with forked_random(x.device):  # a stochastic scheduler draws the same noise again in the true steps
        for timestep in steps[:-1]:
            x = ahead.step(last, timestep, x).prev_sample
        return _predict(denoiser, ahead, x, steps[-1])


@torch.no_grad()
def sample_by_patches(
    denoiser: Denoiser,
    scheduler: Any,
    noise: Tensor,
    world: World,
    model: nn.Module,
    warmup: int = 4,
    codec: Compressor | None = None,
) -> Tensor:
    """Sample with a part of the patches on each rank (DistriFusion). Collective; all ranks get the samples.

    After the warm-up a rank's patches attend to the keys and values that the other patches had in the step before. The present
    ones travel while the network runs. Only the output of the last block is waited for.

    Args:
        denoiser: See :func:`sample`; equal on all ranks.
        scheduler: See :func:`sample`.
        noise: See :func:`sample`; equal on all ranks.
        world: The ranks.
        model: The diffusion transformer that ``denoiser`` calls, such as ``DiTTransformer2DModel``.
        warmup: First steps, at least 1, with the exact keys and values of the same step.
        codec: Compresses the changes of keys and values from step to step after the warm-up.

    Raises:
        ValueError: ranks have different noise; a U-Net, or blocks with cross-attention.

    Source: Li et al., "DistriFusion", arXiv 2402.19481, there for U-Nets.
    """
    check_int("sample_by_patches", "warmup", warmup, 1)
    if any(isinstance(part, nn.GroupNorm) for part in model.modules()):
        raise RefusalError(
            f"sample_by_patches: {type(model).__name__} has group norms over all patches, as U-Nets do; use sample_by_steps"
        )
    _refuse_unequal("sample_by_patches", noise, world)
    patches = StalePatches(model, world, warmup, codec)

    def split(x: Tensor, timestep: Tensor) -> Tensor:
        with patches.step():
            return denoiser(x, timestep)

    x = sample(split, scheduler, noise)
    patches.finish()
    _refuse_unequal("sample_by_patches", x, world)
    return x


def _refuse_unequal(owner: str, x: Tensor, world: World) -> None:
    (digest,) = digests([x])
    high, low = world.all_reduce_max(torch.tensor([digest, ~digest], device=x.device), "comparison").wait().tolist()
    if high != ~low:
        raise RefusalError(
            f"{owner}: ranks have different samples; give all the same batch (use_distributed_sampler=False) and the same seed"
        )
