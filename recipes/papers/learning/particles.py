"""``dopt recipes run learning/particles``: consensus-based optimization follows a valley without gradients.

Particles drift to their consensus point, a mean in which low losses weigh most, and are shaken in proportion to their distance:

    m = sum_i exp(-alpha f(x_i)) x_i / sum_i exp(-alpha f(x_i))
    x_i <- x_i - drift dt (x_i - m) + noise sqrt(dt) (x_i - m) * normal

Ranks keep their particles, and all-reduce ``d + 1`` numbers in a step. It suits a handful of parameters, not a network's weights.

Source: Riedl, Klock, Geldhauser and Fornasier, "Gradient is All You Need?", arXiv 2306.09778, which reads the path of ``m`` as a
noisy gradient descent. The valley is this recipe's.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

from lightning_dopt.comm import Comm, SimulatedWorld, World, lockstep
from lightning_dopt.errors import RefusalError

from ..experiment import Row, command

Objective = Callable[[Tensor], Tensor]
"""From points of shape (particles, dimensions) to their losses."""


def consensus(particles: Tensor, losses: Tensor, alpha: float, world: World) -> Comm[Tensor]:
    """Return the consensus point of the particles of all ranks. Those without a finite loss have no weight.

    Raises:
        ValueError: no rank has a finite loss.
    """
    finite = losses.isfinite()
    exponents = torch.where(finite, -alpha * losses, -torch.inf)
    largest = yield world.all_reduce_max(exponents.max().reshape(1), "consensus")
    if not largest.isfinite():
        raise RefusalError("consensus: no particle has a finite loss; start elsewhere, or with less noise")
    weights = (exponents - largest).exp()[finite].to(particles.dtype)
    sums = yield world.all_reduce(torch.cat([weights @ particles[finite], weights.sum().reshape(1)]), "consensus")
    return sums[:-1] / sums[-1]


def minimize(
    objective: Objective,
    particles: Tensor,
    world: World,
    steps: int,
    alpha: float = 100.0,
    drift: float = 1.0,
    noise: float = 5.1,
    dt: float = 0.01,
    seed: int = 0,
) -> Comm[tuple[Tensor, Tensor]]:
    """Move this rank's particles. Returns the consensus points before each step and after the last, and the particles.

    Args:
        objective: The loss, which needs no gradient.
        particles: At least one, shape (particles, dimensions).
        world: Run the coroutine with ``world.run`` on every rank.
        steps: Their number.
        alpha: 0 gives the plain mean, a large value the best particle.
        drift: The pull of the consensus point.
        noise: Its strength, for each coordinate.
        dt: The time of a step.
        seed: The same on all ranks; each derives its own noise from it.
    """
    generator = torch.Generator().manual_seed(seed * world.size + world.rank)
    path = [(yield from consensus(particles, objective(particles).detach(), alpha, world))]
    for _ in range(steps):
        normal = torch.randn(particles.shape, generator=generator, dtype=particles.dtype).to(particles.device)
        particles = particles + (particles - path[-1]) * (noise * math.sqrt(dt) * normal - drift * dt)
        path.append((yield from consensus(particles, objective(particles).detach(), alpha, world)))
    return torch.stack(path), particles


def off_floor(points: Tensor) -> Tensor:
    """Return how far points lie above or below the floor of the valley, the curve ``y = 2 sin(x / 2)``."""
    return points[..., 1] - 2 * (points[..., 0] / 2).sin()


def valley(points: Tensor) -> Tensor:
    """Return the height of a winding valley. Its floor falls to 0 at the origin, with a local minimum near every even ``x``."""
    x = points[..., 0]
    return off_floor(points).square() + 0.05 * x.square() + 0.5 * (1 - (math.pi * x).cos())


def distance_on_the_way(path: Tensor) -> Tensor:
    """Return the mean distance from the floor along a path. Steps weigh by their length, so that resting does not count."""
    lengths = path.diff(dim=0).norm(dim=-1)
    return (off_floor(path[1:]).abs() * lengths).sum(0) / lengths.sum(0)


def descend(start: Tensor, steps: int, rate: float = 0.1, temperature: float = 0.0) -> Tensor:
    """Return the path of gradient descent in the valley, or of Langevin dynamics that cools down from ``temperature``."""
    path = [start]
    for step in range(steps):
        at = path[-1].clone().requires_grad_()
        (slope,) = torch.autograd.grad(valley(at).sum(), at)
        shake = math.sqrt(2 * rate * temperature * (1 - (step + 1) / steps))
        path.append(path[-1] - rate * slope + shake * torch.randn_like(start))
    return torch.stack(path)


def compare(
    seed: int,
    runs: int = 10,
    steps: int = 300,
    ranks: int = 2,
    particles: int = 50,
    noise: float = 5.1,
    temperature: float = 1.0,
) -> list[Row]:
    """Start near (8, 0), four local minima from the global one, on simulated ranks.

    Args:
        seed: Seed of the starts and the noise.
        runs: For each method.
        steps: Number of steps of a run.
        ranks: That share the particles.
        particles: Number of particles of each rank.
        noise: Noise of the particles.
        temperature: At which Langevin dynamics starts.
    """
    starts = torch.tensor([8.0, 0.0]) + 0.5 * torch.randn(runs, ranks, particles, 2)
    paths = {
        "gradient descent": descend(starts.mean((1, 2)), steps),
        "annealed Langevin dynamics": descend(starts.mean((1, 2)), steps, temperature=temperature),
    }
    for name, heat in {"gradient descent": 0.0, "annealed Langevin dynamics": temperature}.items():
        many = descend(starts.flatten(1, 2), steps, temperature=heat)
        paths[f"{name}, best of all particles"] = many[:, torch.arange(runs), valley(many[-1]).argmin(1)]
    found = []
    for run, start in enumerate(starts):
        worlds = SimulatedWorld.create(ranks)
        moving = [minimize(valley, start[w.rank], w, steps, noise=noise, seed=seed * runs + run) for w in worlds]
        found.append(lockstep(moving)[0][0])
    paths["consensus point"] = torch.stack(found, 1)
    return [
        {
            "method": name,
            "% at the global minimum": 100 * (path[-1, :, 0].abs() < 1).float().mean().item(),
            "final loss": valley(path[-1]).mean().item(),
            "distance from the floor": distance_on_the_way(path).mean().item(),
        }
        for name, path in paths.items()
    ]


if __name__ == "__main__":
    command(compare)
