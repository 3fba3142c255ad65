"""A regression in which each machine has its own target and its own noise, so that Adam weighs the machines unequally."""

import torch

import lightning_dopt as dopt

SHAPES = {f"layers.{k}.weight": (32, 32) for k in range(4)}


def start(rank=0):
    return {name: torch.zeros(shape) for name, shape in SHAPES.items()}


def _noise(*seed):
    return torch.randn(4, 32, 32, generator=torch.Generator().manual_seed(hash(seed) % 2**31))


def gradients(tensors, machine, step, differ=True):
    """Those of the squared distance to the machine's target."""
    targets = 0.1 * _noise(machine * differ, -7) + 0.03 * (1 + 2 * machine) * _noise(machine, step)
    return [tensors[name].detach() - target for name, target in zip(SHAPES, targets, strict=True)]


def class_gradients(tensors, machine, step, differ=True):
    """Those of a linear classifier in each tensor. If the data differ, each of two machines has every other class."""
    noise = _noise(machine, step)
    labels = noise[0].argmax(1)
    if differ:
        labels = labels // 2 * 2 + machine
    targets = torch.eye(32)[labels]
    features = (targets + noise[1]).relu()
    return [((features @ tensors[name].detach().T).softmax(1) - targets).T @ features / 32 for name in SHAPES]


def error(tensors, machines=2):
    """The distance to the optimum of all data, relative to its norm."""
    optimum = sum(0.1 * _noise(machine, -7) for machine in range(machines)) / machines
    return float((torch.stack([tensors[name].detach() for name in SHAPES]) - optimum).norm() / optimum.norm())


def plan(steps=8, bits=4, within=1, **options):
    outer = dopt.outer.BoundedNesterov(corrected=["*"], **options)
    return dopt.plans.slow_link(steps, fragments=4, overlap=steps // 4, bits=bits, within=within, outer=outer)


def adam(parameters, **options):
    return torch.optim.Adam(parameters, 2e-3, betas=(0.9, 0.95), **options)


def simulation(plan, n=2, differ=True, within=1, **options):
    def backward(rank, replica, step):
        for name, gradient in zip(SHAPES, gradients(replica, rank // within, step, differ), strict=True):
            replica[name].grad = gradient

    return dopt.Simulation(plan, n, start, backward, adam, **options)


def imbalance(variates, weights=None):
    """The norm of the weighted sum of the machines' variates, relative to that of the first."""
    stacks = [torch.stack([each.values[name] for name in SHAPES]) for each in variates]
    weighted = [weight * stack for weight, stack in zip(weights or [1] * len(stacks), stacks, strict=True)]
    return float(sum(weighted).norm() / weighted[0].norm())
