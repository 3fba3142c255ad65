"""Save, load and compare the states of simulated engines."""

from __future__ import annotations

import io

import torch

from lightning_dopt import (
    Simulation,
)
from lightning_dopt.comm import lockstep


def save(sim: Simulation) -> bytes:
    lockstep([engine.wait_pending() for engine in sim.engines])
    state = [
        {"weights": {k: t.detach() for k, t in r.items()}, "optimizer": o.state_dict(), "engine": e.state_dict()}
        for r, o, e in zip(sim.replicas, sim.optimizers, sim.engines, strict=True)
    ]
    file = io.BytesIO()
    torch.save(state, file)
    return file.getvalue()


def load(sim: Simulation, data: bytes, weights_only: bool = True) -> Simulation:
    state = torch.load(io.BytesIO(data), weights_only=weights_only)
    for replica, opt, engine, saved in zip(sim.replicas, sim.optimizers, sim.engines, state, strict=True):
        for name, tensor in replica.items():
            tensor.data.copy_(saved["weights"][name])
        opt.load_state_dict(saved["optimizer"])
        engine.load_state_dict(saved["engine"])
    return sim


def assert_same(a: Simulation, b: Simulation) -> None:
    for rank in range(len(a.replicas)):
        for name, value in a.replicas[rank].items():
            assert torch.equal(value, b.replicas[rank][name]), (rank, name)
    assert a.bytes == b.bytes
    assert [e.step for e in a.engines] == [e.step for e in b.engines]
