"""The memory that ``dopt describe`` forecasts for each named method, next to the counted peak of a run on four ranks."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

import lightning_dopt as dopt
from benchmarks.engine.scale.allocations import Allocations
from benchmarks.engine.scale.forks import Result, on_ranks
from lightning_dopt import plans
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.inner import state_tensor
from lightning_dopt.optim import FrozenScaling

RANKS, STEPS = 4, 6
SHAPES = {f"layers.{k}.{name}": shape for k in range(8) for name, shape in (("weight", (512, 512)), ("bias", (512,)))}
COPY = 4 * 8 * 513 * 512
START = {name: 0.03 * torch.randn(shape, generator=torch.Generator().manual_seed(0)) for name, shape in SHAPES.items()}
BUCKET_MB = 1.1
"""One layer."""
SHORT = {"sync_every": 2, "overlap": 1, "fragments": 2, "local_steps": 2}
"""Options that bring two rounds into the run."""
OPTIONS: dict[str, dict[str, Any]] = {
    "weighted_gossip": {"counts": [1, 2, 3, 4]},
    "dipaco": {"paths": [[0, 0], [0, 1], [1, 0], [1, 1]], "modules": ["layers.[0-3].*", "layers.[4-7].*"]},
    "local_gda": {"maximise": "layers.7.*"},
    "apfl": {"match": "layers.[0-3].*"},
    "cellm": {"match": "*.weight"},
    "proxskip": {"p": 0.7},
    "masha": {"refresh": 0.7},
    "fsgld": {"fit": 4},
    "fish_mask": {"batches": 2},
    "slow_link": {"sync_every": 2},
}
"""Options that suit four ranks and this model, and bring rare syncs into the run."""


def methods() -> Iterator[tuple[str, dopt.Plan]]:
    """The named methods; one that needs options is left out unless :data:`OPTIONS` has them."""
    for name, make in plans.published().items():
        parameters = inspect.signature(make).parameters
        given = OPTIONS.get(name, {})
        if any(p.default is p.empty and p.kind is not p.VAR_KEYWORD and k not in given for k, p in parameters.items()):
            continue
        options = {k: v for k, v in SHORT.items() if k in parameters and type(parameters[k].default) is int}
        plan = make(**{k: min(v, parameters[k].default) for k, v in options.items()}, **given)
        for sync in plan:
            if isinstance(sync.what, dopt.Gradients) and sync.what.bucket_mb:
                sync.what = dopt.Gradients(**sync.what.arguments() | {"bucket_mb": BUCKET_MB})
        yield name, plan


def peak(plan: dopt.Plan, world: dopt.ProcessGroupWorld) -> float:
    """The most bytes of tensors beyond weights, gradients and inner optimizer in a run, in copies of the weights."""
    generator = torch.Generator().manual_seed(world.rank)
    with Allocations() as counted:
        weights = {name: START[name].clone() for name, shape in SHAPES.items()}
        tensors = [tensor.requires_grad_() for tensor in weights.values()]
        states = {sync.what.key for sync in plan if sync.what.slot == "optimizer"}
        momentum = "momentum_buffer" in states or any("Momentum" in type(c).__name__ for c in plan.corrections)
        optimizer: Any = torch.optim.SGD(tensors, lr=1e-3, momentum=0.5 if momentum else 0.0)
        if "statistic" in states:
            optimizer = FrozenScaling(tensors)
        if "exp_avg" in states or any(correction.directs for correction in plan.corrections):
            optimizer = torch.optim.AdamW(tensors, lr=1e-3, fused=True)
        state = partial(state_tensor, optimizer, weights)
        engine = dopt.Engine(plan, weights, world, lr=lambda _: 1e-3, optimizer_state=state, optimizers=[optimizer])

        def backward() -> None:
            optimizer.zero_grad()
            x = torch.randn(4, 512, generator=generator)
            for weight, bias in zip(tensors[::2], tensors[1::2], strict=True):
                x = x + torch.nn.functional.linear(x, weight, bias).tanh()
            x.square().mean().backward()

        for step in range(STEPS):
            engine.run(engine.before_step())
            if engine.passes == 2:
                backward()
                engine.run(engine.perturb())
            engine.watch_gradients()
            backward()
            engine.run(engine.on_gradients())
            optimizer.step()
            engine.run(engine.after_step())
            if step == 0:
                counted.reset_peak()
        inner = sum(t.nbytes for state in optimizer.state.values() for t in state.values() if torch.is_tensor(t))
        most = counted.peak["cpu"] - inner
        engine.run(engine.finish())
        engine.close()
    return float(most / COPY - 2)


def _rank(chosen: dict[str, dopt.Plan]) -> Result:
    dist.init_process_group("gloo", timeout=timedelta(seconds=300))
    world = dopt.ProcessGroupWorld()
    return {name: peak(plan, world) for name, plan in chosen.items()}


def measure(names: list[str] | None = None) -> dict[str, Result]:
    """Return for each method the forecast and the counted peak of the rank with most, in copies of the weights."""
    chosen = {name: plan for name, plan in methods() if not names or name in names}
    ranks = on_ranks(partial(_rank, chosen), RANKS)
    return {
        name: {"forecast": forecast_of(plan), "counted": round(max(rank[name] for rank in ranks), 2)}
        for name, plan in chosen.items()
    }


def forecast_of(plan: dopt.Plan) -> float:
    """Return the forecast memory of a plan for this model, in copies of the weights."""
    return round(sum(forecast(plan, RANKS, SHAPES, STEPS).memory.values()) / COPY, 2)
