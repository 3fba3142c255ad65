"""The part ``cost``: a round, and a step under each low-rank form, for a Llama of a billion weights."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from typing import Any

import torch
from torch import Tensor

import lightning_dopt as dopt
from benchmarks.gpu.main_job import FOUR_BITS, ONE_BIT, SMALL
from benchmarks.gpu.part import Part, Row
from benchmarks.gpu.ranks import Place, ranks_for
from benchmarks.stopwatch.pretraining import Model, Size
from lightning_dopt import lowrank
from lightning_dopt._utils.tensors import synchronize

LARGE = Size(2048, 18, 32768, 1024, 16)
NARROW = 5 / 8
"""With this share of the width, the blocks have about the weights that a rank of a quarter leaves."""
ROUNDS = {FOUR_BITS: (8, 4), ONE_BIT: (32, 1)}
FORMS = ("dense", "diagonal", "narrow", "factored", "crnet")
_REPLICAS, _TIMED_STEPS = 2, 5


def _model(size: Size, device: str) -> Model:
    with torch.device("cuda" if device == "cuda" else "cpu"):
        return Model(size).to(device)


def _seconds(work: Callable[[], object], device: str) -> float:
    synchronize(torch.device(device))
    began = time.perf_counter()
    work()
    synchronize(torch.device(device))
    return time.perf_counter() - began


def _kernels(work: Callable[[], object]) -> list[Any]:
    """Return the kernels and copies that a GPU runs for some work, apart from those of the optimizer."""
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        _seconds(work, "cuda")
    return [event for event in profile.key_averages() if event.device_time_total and "Adam" not in event.key]


def a_round(place: Place, size: Size, steps: int, bits: int) -> Row:
    """Measure what ``slow_link`` adds to the steps of a round. Simulated replicas have fixed gradients, and no link."""
    device = place.accelerator
    weights = dict(_model(size, device).named_parameters())
    gradients = [{name: torch.randn_like(weight) for name, weight in weights.items()} for _ in range(_REPLICAS)]
    adamw = partial(torch.optim.AdamW, lr=1e-4, fused=device == "cuda")

    def backward(rank: int, replica: Mapping[str, Tensor], _: int) -> None:
        for name, weight in replica.items():
            weight.grad = gradients[rank][name]

    plan = dopt.plans.slow_link(steps, fragments=4, bits=bits)
    simulation = dopt.Simulation(plan, _REPLICAS, lambda _: weights, backward, adamw)
    simulation.run(2 * steps)
    whole = _seconds(partial(simulation.run, steps), device) / _REPLICAS
    row: Row = {"million weights": round(sum(weight.numel() for weight in weights.values()) / 1e6)}
    if device == "cuda":
        kernels = sorted(_kernels(partial(simulation.run, steps)), key=lambda event: -event.device_time_total)
        row["ms of kernels"] = sum(event.device_time_total for event in kernels) / 1e3 / _REPLICAS
        row["launches"] = sum(event.count for event in kernels) // _REPLICAS
        for event in kernels[:12]:
            print(f"    {event.device_time_total / 1e3 / _REPLICAS:6.1f} ms in {event.count:5} of {event.key[:150]}")
    del simulation
    backward(0, weights, 0)
    optimizer = adamw(weights.values())
    optimizer.step()
    bare = _seconds(lambda: [optimizer.step() for _ in range(steps)], device)
    return row | {"ms": 1e3 * (whole - bare)}


def a_step(place: Place, size: Size, form: str) -> Row:
    """Measure a step with AdamW, on a GPU compiled and in bf16-mixed."""
    device = place.accelerator
    on_gpu = device == "cuda"
    if form == "narrow":
        size = size._replace(width=max(64, int(size.width * NARROW)))
    model = _model(size, device)
    if form not in ("dense", "narrow"):
        lowrank.convert(model, form, "layers", rank=0.25, init="random")
    if on_gpu:
        model.compile_parts()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=on_gpu)
    tokens = torch.randint(size.vocabulary, (size.batch, size.context + 1)).to(device)

    def step() -> None:
        with torch.autocast(device, torch.bfloat16, enabled=on_gpu):
            loss = model._loss(tokens)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    step()
    step()
    if on_gpu:
        torch.cuda.reset_peak_memory_stats()
    row: Row = {"million weights": round(sum(weight.numel() for weight in model.parameters()) / 1e6)}
    row["ms"] = 1e3 * min(_seconds(step, device) for _ in range(_TIMED_STEPS))
    if on_gpu:
        row["GB"] = torch.cuda.max_memory_allocated() / 1e9
    return row


def costs(part: Part) -> None:
    """Measure each row in a new process, which has the device to itself."""
    size = LARGE if part.is_large else SMALL
    jobs = {f"a round of {name}": (a_round, *setting) for name, setting in ROUNDS.items()}
    jobs |= {f"a step, {form}": (a_step, form) for form in FORMS}

    def measured(job: Callable[..., Row], *arguments: Any, seconds: float) -> Row:
        ranks.renew()
        row: Row = ranks.run(job, 1, part.device, size, *arguments, timeout=seconds)[0]
        return row

    with closing(ranks_for(part.device, __name__)) as ranks:
        for name, job in jobs.items():
            part.measure(name, lambda seconds, job=job: measured(*job, seconds=seconds), 120)
