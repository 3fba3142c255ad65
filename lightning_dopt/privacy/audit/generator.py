"""A generator as the prior of an attack: search its latent vector, then the input of each later layer (GIFD)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.errors import RefusalError

Objective = Callable[[Tensor], Tensor]
"""Returns the loss of inputs, and sets their ``grad``."""


class GenerativePrior:
    """A generator that was trained on other data than the audited ones, and how far an attack may leave its range.

    The attack first searches the latent vector, on the sphere of radius ``sqrt(latent)``. Then it searches the input of each
    later layer, within an l1 ball around what the layer before it puts out. The stage that matches the message best counts.

    Args:
        layers: The generator in consecutive blocks, from latent vectors to inputs of the model. They are copied.
        latent: Length of a latent vector.
        radii: For the second, third, ... block the radius of the ball, for each sample. Empty: only the latent is searched.
        lr: Adam's learning rate, which falls to zero in each stage.

    Raises:
        ValueError: an argument out of range, or more radii than later blocks.

    Source: Fang et al., "GIFD: A Generative Gradient Inversion Method with Feature Domain Optimization", arXiv 2308.04699.
    The generator is not told the labels here: the search begins at its output nearest to the first guess.
    """

    def __init__(
        self, layers: nn.Sequential | Sequence[nn.Module], latent: int, radii: Sequence[float] = (), lr: float = 0.1
    ) -> None:
        self.layers = deepcopy(nn.Sequential(*layers)).eval().requires_grad_(False)
        self.latent = check_int("GenerativePrior", "latent", latent, 1)
        self.radii = [check_float("GenerativePrior", "radii", radius, 0.0) for radius in radii]
        self.lr = check_float("GenerativePrior", "lr", lr, 0.0, open_low=True)
        if len(self.radii) >= len(self.layers):
            raise RefusalError(f"GenerativePrior(radii={radii!r}): must be fewer than the {len(self.layers)} layers")

    def nearest(self, guess: Tensor, iterations: int = 100) -> Tensor:
        """Return the outputs that are nearest to a guess: what the generator tells without any message."""
        latents = self._latents(guess, iterations)
        return self.layers(latents)

    def search(self, objective: Objective, guess: Tensor, iterations: int, others: Sequence[Tensor] = ()) -> Tensor:
        """Return the outputs with the least objective of all stages; the objective also sets the gradients of ``others``."""
        features, found = self._latents(guess, iterations), []
        for depth, radius in enumerate([None, *self.radii]):
            project = self._on_sphere if radius is None else partial(onto_l1_ball, center=features, radius=radius)
            features = self._descend(depth, features, objective, project, iterations, others)
            outputs = self.layers[depth:](features.clone()).requires_grad_()
            found.append((float(objective(outputs).nan_to_num(math.inf)), outputs.detach()))
            features = self.layers[depth](features)
        return min(found, key=lambda stage: stage[0])[1]

    def _latents(self, guess: Tensor, iterations: int) -> Tensor:
        def distance(outputs: Tensor) -> Tensor:
            if outputs.shape != guess.shape:
                shapes = f"{tuple(outputs.shape[1:])}, but the model takes {tuple(guess.shape[1:])}"
                raise RefusalError(f"GenerativePrior: the layers put out samples of shape {shapes}")
            outputs.grad = outputs.detach() - guess
            return 0.5 * outputs.grad.square().sum()

        self.layers.to(guess)
        start = torch.randn(len(guess), self.latent, generator=torch.Generator().manual_seed(0), device="cpu")
        return self._descend(0, self._on_sphere(start.to(guess)), distance, self._on_sphere, iterations, ())

    def _on_sphere(self, latents: Tensor) -> Tensor:
        return math.sqrt(self.latent) * normalize(latents)

    def _descend(
        self,
        depth: int,
        start: Tensor,
        objective: Objective,
        project: Callable[[Tensor], Tensor],
        iterations: int,
        others: Sequence[Tensor],
    ) -> Tensor:
        features, rest = start.clone().requires_grad_(), self.layers[depth:]
        optimizer = torch.optim.Adam([features, *others])
        for step in range(iterations):
            optimizer.param_groups[0]["lr"] = 0.5 * self.lr * (1.0 + math.cos(math.pi * step / iterations))
            with torch.enable_grad():
                outputs = rest(features.clone())  # a block may begin with an operation in place
                inputs = outputs.detach().requires_grad_()
                objective(inputs)
            (features.grad,) = torch.autograd.grad(outputs, features, inputs.grad)
            optimizer.step()
            with torch.no_grad():
                features.copy_(project(features))
        return features.detach()


def onto_l1_ball(points: Tensor, center: Tensor, radius: float) -> Tensor:
    """Return for each sample the nearest point within an l1 distance of its center: shrink all offsets by one threshold."""
    if radius == 0.0:
        return center
    offsets = (points - center).flatten(1)
    sizes = offsets.abs()
    counts = torch.arange(1, sizes.shape[1] + 1, device=sizes.device)
    thresholds = (sizes.sort(descending=True).values.cumsum(1) - radius) / counts
    threshold = thresholds.amax(1, keepdim=True).clamp(min=0.0)
    return center + (offsets.sign() * (sizes - threshold).clamp(min=0.0)).view_as(center)
