"""``dopt recipes run dobga``: decentralized boosted gradient ascent for monotone DR-submodular functions.

Eight workers choose where to open at most three of eight sites. Each worker knows its own customers only: the chance that
somebody is served if site ``s`` opens with probability ``x_s`` is the multilinear extension of coverage, which is not
concave, but has diminishing returns. Projected ascent along *boosted* gradients,

    x_i <- P(sum_j W_ij x_j + eta_t d_i),   d_i = (1 - 1/e) grad f_i(z x_i),   z ~ exp(z - 1) / (1 - 1/e) on [0, 1],

reaches ``1 - 1/e`` of the optimum, with one gradient and one message per step: gossip (adapt while combining), an oracle
around the gradient, and a projection. Lightning is not needed. Takes about five seconds on one core.

The paper's other method, Mono-DMFW, needs no projection: see :func:`mono_dmfw`. ``dopt recipes run learning/submodular`` compares
both on customers that change in every round.

Source: Zhang, Deng, Jian, Chen, Hu, Yang, "Communication-Efficient Decentralized Online Continuous DR-Submodular
Maximization", arXiv 2208.08681 (DOBGA and Mono-DMFW).
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_dopt import Simulation, plans
from lightning_dopt.errors import RefusalError
from lightning_dopt.tools import uniform
from lightning_dopt.topology import Complete, Ring, Topology

SHARE = 1 - math.exp(-1)


@dataclass(frozen=True)
class Coverage:
    """Customers of every worker, and the sites that can serve each."""

    worth: Tensor
    """What a customer is worth, shape (workers, customers), not negative."""
    serves: Tensor
    """Whether site ``s`` serves customer ``u`` of worker ``i``: bool, shape (workers, customers, sites)."""

    @classmethod
    def drawn(cls, workers: int = 8, customers: int = 12, sites: int = 8, seed: int = 0) -> Coverage:
        """Workers with different customers, most of whom can be served from few sites."""
        g = torch.Generator().manual_seed(seed)
        worth = torch.rand(workers, customers, generator=g, dtype=torch.float64)
        return cls(worth, torch.rand(workers, customers, sites, generator=g) < 0.25)

    @property
    def workers(self) -> int:
        """Number of workers."""
        return self.worth.shape[0]

    @property
    def sites(self) -> int:
        """Number of sites."""
        return self.serves.shape[2]

    def value(self, x: Tensor, worker: int | None = None) -> Tensor:
        """Expected worth of the served customers of one worker; ``None``: the mean over all workers."""
        missed = torch.where(self.serves, 1 - x, torch.ones_like(x)).prod(-1)
        per_worker = (self.worth * (1 - missed)).sum(-1)
        return per_worker.mean() if worker is None else per_worker[worker]

    def best(self, budget: int) -> float:
        """The optimum over ``0 <= x <= 1, sum x <= budget``, by trying all sets: some set is always optimal."""
        sets = itertools.combinations(range(self.sites), budget)
        return max(float(self.value(torch.eye(self.sites, dtype=torch.float64)[list(s)].sum(0))) for s in sets)


def project(x: Tensor, budget: float) -> Tensor:
    """The closest point of ``{0 <= x <= 1, sum x <= budget}``: ``clamp(x - t)`` with the smallest ``t >= 0`` that fits."""
    if float(x.clamp(0, 1).sum()) <= budget:
        return x.clamp(0, 1)
    low, high = 0.0, float(x.max())
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if float((x - middle).clamp(0, 1).sum()) > budget else (low, middle)
    return (x - high).clamp(0, 1)


def boosting(*counters: int) -> float:
    """A draw of ``z`` with density ``exp(z - 1) / (1 - 1/e)`` on [0, 1], the same for the same counters."""
    return 1 + math.log(math.exp(-1) + uniform(*counters) * SHARE)


def gradient(problem: Coverage, x: Tensor, worker: int) -> Tensor:
    """Return the gradient of one worker's value."""
    at = x.detach().requires_grad_()
    return torch.autograd.grad(problem.value(at, worker), at)[0]


def dobga(
    rounds: Sequence[Coverage], budget: int, topology: Topology, rate: float = 0.3, seed: int = 0
) -> Iterator[Tensor]:
    """Yield the points of all workers, shape (workers, sites): those that they play in each round, then the final ones."""

    def backward(worker: int, parameters: dict[str, Tensor], step: int) -> None:
        at = boosting(seed, worker, step) * parameters["x"]
        parameters["x"].grad = -SHARE * gradient(problem, at, worker)

    simulation = Simulation(
        plans.gossip(topology, order="awc"),
        rounds[0].workers,
        lambda worker: {"x": torch.zeros(rounds[0].sites, dtype=torch.float64)},
        backward,
        lambda parameters: torch.optim.SGD(parameters, lr=rate),
    )
    yield simulation.stacked()
    for step in range(1, len(rounds) + 1):
        problem = rounds[step - 1]
        for optimizer in simulation.optimizers:
            optimizer.param_groups[0]["lr"] = rate / math.sqrt(step)
        simulation.run(1)
        with torch.no_grad():
            for replica in simulation.replicas:
                replica["x"].copy_(project(replica["x"], budget))
        yield simulation.stacked()


def ascend(
    problem: Coverage, budget: int, topology: Topology, steps: int = 200, rate: float = 0.3, seed: int = 0
) -> Tensor:
    """What every worker ends with, shape (workers, sites): the mean of the second half of its points."""
    points = list(dobga([problem] * steps, budget, topology, rate, seed))
    return torch.stack(points[steps // 2 + 1 :]).mean(0)


def best_vertex(scores: Tensor, budget: int) -> Tensor:
    """Maximize a linear function over ``{0 <= x <= 1, sum x <= budget}``, for each row of scores."""
    largest = scores.topk(min(budget, scores.shape[-1]))
    return torch.zeros_like(scores).scatter(-1, largest.indices, (largest.values > 0).to(scores.dtype))


def mono_dmfw(
    rounds: Sequence[Coverage],
    budget: int,
    topology: Topology,
    block: int | None = None,
    perturbation: float = 0.3,
    seed: int = 0,
) -> Iterator[Tensor]:
    """Yield the points that all workers play in each round, by one-shot decentralized meta Frank-Wolfe. A reconstruction.

    A worker plays one point for a block of ``K`` rounds. It builds the point from the vertices ``v_k`` of ``K`` online linear
    oracles. Each round of the block, in a random order, then gives one gradient, which teaches one oracle:

        x_k = W x_(k-1) + v_k / K
        g_k = (1 - eta_k) g_(k-1) + eta_k grad f(x_k)
        d_k = (1 - gamma) W d_(k-1) + gamma g_k        oracle k gains <d_k, v>

    The oracles follow the perturbed leader. A round costs one gradient and two messages, ``x`` and ``d``.

    Args:
        rounds: The ``T`` objectives.
        budget: The most sites that may open.
        topology: Gives the weights ``W``.
        block: ``K``; by default ``T^(3/5)``. ``gamma`` is ``T^(-1/5)``.
        perturbation: The range of the oracles' noise, which grows with the root of the blocks played.
        seed: Seed of that noise, and of the order within blocks.

    Raises:
        ValueError: ``block`` is below 1.
    """
    block = round(len(rounds) ** 0.6) if block is None else block
    if block < 1:
        raise RefusalError(f"mono_dmfw(block={block}): must be at least 1")
    gamma, workers, generator = len(rounds) ** -0.2, rounds[0].workers, torch.Generator().manual_seed(seed)
    gains = torch.zeros(block, workers, rounds[0].sites, dtype=torch.float64)
    for played, first in enumerate(range(0, len(rounds), block)):
        mixing = [topology.matrix(workers, first + k) for k in range(block)]
        noise = torch.rand(gains.shape, generator=generator, dtype=gains.dtype)
        path = [torch.zeros_like(gains[0])]
        for k, vertex in enumerate(best_vertex(gains + perturbation * math.sqrt(played + 1) * noise, budget)):
            path.append(mixing[k] @ path[-1] + vertex / block)
        objectives = rounds[first : first + block]
        yield from [path[-1]] * len(objectives)
        averaged = mixed = path[0]
        for k, index in enumerate(torch.randperm(len(objectives), generator=generator).tolist(), 1):
            eta = 2 / (k + 3) ** (2 / 3) if k <= block // 2 + 1 else 1.5 / (block - k + 2) ** (2 / 3)
            slopes = torch.stack([gradient(objectives[index], x, worker) for worker, x in enumerate(path[k])])
            averaged = (1 - eta) * averaged + eta * slopes
            mixed = (1 - gamma) * mixing[k - 1] @ mixed + gamma * averaged
            gains[k - 1] += mixed


def main() -> None:
    """Compare gossip on a ring with the complete graph, which is centralized ascent."""
    problem, budget = Coverage.drawn(), 3
    best = problem.best(budget)
    print(f"optimum {best:.4f}, guaranteed {SHARE * best:.4f}")
    for name, topology in (("ring", Ring()), ("complete graph", Complete())):
        values = [float(problem.value(x)) for x in ascend(problem, budget, topology)]
        print(f"{name}: {min(values):.4f} to {max(values):.4f} over the workers")


if __name__ == "__main__":
    main()
