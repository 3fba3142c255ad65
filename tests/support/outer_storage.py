"""Simulations with the state of the outer step in other types and places."""

from __future__ import annotations

import torch

from lightning_dopt import Simulation
from lightning_dopt.checkpoints.copies import copied

SHAPES = {"a": (40, 30), "b": (7,), "c": (30, 20)}


def simulation(plan, n=4, shapes=SHAPES):
    generator = torch.Generator().manual_seed(0)
    targets = [{k: torch.randn(shape, generator=generator) for k, shape in shapes.items()} for _ in range(n + 1)]

    def backward(rank, replica, step):
        for name, p in replica.items():
            p.grad = p.detach() - targets[rank][name]

    return Simulation(plan, n, lambda _: targets[n], backward, lambda ps: torch.optim.SGD(ps, lr=0.05))


def weights(run):
    return torch.cat([p.detach().flatten() for replica in run.replicas for p in replica.values()])


def outer_bytes(engine):
    lanes = [lane for runner in engine.runners for lane in runner.lanes]
    return sum(t.nbytes for lane in lanes for state in lane.optimizer.state.values() for t in state.values())


def resumed(plan, first, steps):
    second = simulation(plan)
    first._all(lambda engine: engine.wait_pending(), first.alive)
    for rank, engine in enumerate(first.engines):
        for name, p in first.replicas[rank].items():
            second.replicas[rank][name].data.copy_(p)
        second.engines[rank].load_state_dict(copied(engine.state_dict()))
    return second.run(steps).finish()
