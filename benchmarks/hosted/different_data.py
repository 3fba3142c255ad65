"""Ways to train on machines with different data, on simulated ranks. It takes about half an hour on one core.

Each method searches its learning rates on seed 0, and runs three further seeds with them. An interrupted call continues.
"""

from __future__ import annotations

import argparse
import math
import statistics
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import torch
from torch import nn

from benchmarks import tables
from benchmarks.second_machine.jobs import JOBS, Batch, Job, small_digits
from benchmarks.second_machine.runs import CLIP, model_of
from benchmarks.support import whole_runs
from lightning_dopt import Int4, Link, Plan, Simulation, plans
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.engine.simulate import Replica

RESULTS = tables.RESULTS / "different_data.json"
SEEDS = (1, 2, 3)
DDP, MUON, ALONE, FEDADAM = "DDP", "DDP with Muon", "one machine, own data", "FedAdam"
ADAPTIVE = "`adaptive_ddp`"
PLANS: dict[str, Callable[..., Plan]] = {
    "FedAvg": plans.fedavg,
    FEDADAM: plans.fedadam,
    "`slow_link`": lambda steps: plans.slow_link(steps, fragments=4, overlap=steps // 4),
    "`pooled`": lambda steps: plans.pooled(steps, fragments=4, overlap=steps // 4),
    "`pooled`, `bits=1`": lambda steps: plans.pooled(steps, fragments=4, overlap=steps // 4, bits=1),
    ADAPTIVE: lambda steps: plans.adaptive_ddp(),
}
METHODS = (DDP, MUON, ALONE, *PLANS)


class Case(NamedTuple):
    """A row of the table."""

    job: Job
    machines: int
    round_steps: int = 8


def _mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(196, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def _convnet() -> nn.Module:
    first = nn.Conv2d(3, 24, 4, 4, bias=False), nn.GroupNorm(4, 24), nn.ReLU()
    second = nn.Conv2d(24, 48, 3, 2, 1, bias=False), nn.GroupNorm(4, 48), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(192, 10))


@cache
def _small_cifar() -> tuple[Batch, Batch]:
    train, test = ((nn.functional.avg_pool2d(images, 2), labels) for images, labels in JOBS["non_iid"].data())
    return train, test


_DIGITS = Job("digits", _mlp, small_digits, 16, 256, 1e-2, sorted_by_target=True)
CASES = {
    "an MLP on MNIST, two digits each": Case(_DIGITS, 5),
    "a ConvNet on CIFAR-10, own classes": Case(replace(_DIGITS, model=_convnet, data=_small_cifar), 3),
    "the MLP, own digits, rounds of 32 steps": Case(_DIGITS, 2, 32),
    "the MLP, equal data": Case(replace(_DIGITS, sorted_by_target=False), 2),
    "the MLP, equal data, rounds of 32 steps": Case(replace(_DIGITS, sorted_by_target=False), 2, 32),
    "a regression, equal data": Case(replace(JOBS["regression"], steps=256), 2),
    "a regression, sorted by target": Case(replace(JOBS["regression"], steps=256, sorted_by_target=True), 2),
}


def _optimizer(job: Job, method: str, weights: list[torch.Tensor], rate: float) -> torch.optim.Optimizer:
    if method in ("FedAvg", FEDADAM):  # as published
        return torch.optim.SGD(weights, rate)
    if method != MUON:
        return job.make_optimizer(weights, rate)
    from timm.optim import Muon

    return Muon(weights, rate, weight_decay=job.weight_decay, adjust_lr_fn="match_rms_adamw")


def _slowest_link(case: Case, model: nn.Module) -> Link:
    """Return the link that rounds in four bits fill, if a step takes a second."""
    nbytes = sum(Int4().payload_bytes(weight.shape) for weight in model.parameters())
    return Link(8e-6 * all_reduce_bytes(nbytes, case.machines) / case.round_steps)


def train(case: Case, method: str, rates: tuple[float, ...], seed: int) -> dict[str, float]:
    """Return the loss on the validation data of all machines, and the accuracy of a classifier."""
    job = case.job
    samples = [job.indices(rank, case.machines, seed) for rank in range(case.machines)]
    plan = Plan()
    if method in PLANS:
        plan = PLANS[method](case.round_steps, *rates[1:])
    else:
        samples = samples[:1] if method == ALONE else [torch.cat(samples, 1)]
    model = model_of(job, seed)
    weights = dict(model.named_parameters())

    def backward(rank: int, replica: Replica, step: int) -> None:
        for group in run.optimizers[rank].param_groups:
            group["lr"] = rates[0] * job.factor(step - 1)
        job.training_loss(lambda x: torch.func.functional_call(model, replica, x), samples[rank][step - 1]).backward()
        if method != ADAPTIVE:
            nn.utils.clip_grad_norm_(replica.values(), CLIP, foreach=True)

    def optimizer(own: list[torch.Tensor]) -> torch.optim.Optimizer:
        def clip_mean(*_: object) -> None:
            nn.utils.clip_grad_norm_(own, CLIP, foreach=True)

        made = _optimizer(job, method, own, rates[0])
        if method == ADAPTIVE:
            made.register_step_pre_hook(clip_mean)
        return made

    link = _slowest_link(case, model) if method == ADAPTIVE else None
    run = Simulation(plan, len(samples), lambda _: weights, backward, optimizer, link=link, step_seconds=1.0)
    run.run(job.steps).finish()
    for name, weight in weights.items():
        weight.data = run.stacked(name).mean(0)
    _, (inputs, targets) = job.data()
    result = {"loss": job.validation_loss(model)}
    if not targets.is_floating_point():
        result["accuracy"] = (model(inputs).argmax(1) == targets).float().mean().item()
    return {key: round(value, 4) for key, value in result.items()}


def _result(title: str, method: str, rates: tuple[float, ...], seed: int) -> dict[str, float]:
    name = f"{title}; {method}; {' '.join(f'{rate:g}' for rate in rates)}; {seed}"
    if name not in whole_runs.read(RESULTS):
        whole_runs.keep(RESULTS, {name: train(CASES[title], method, rates, seed)})
    return whole_runs.read(RESULTS)[name]


def tuned(title: str, method: str) -> tuple[float, ...]:
    """Double or halve one rate at a time, until no neighbor has a better accuracy, or else a lower loss."""

    def cost(rates: tuple[float, ...]) -> float:
        result = _result(title, method, rates, 0)
        return -result.get("accuracy", -result["loss"]) if math.isfinite(result["loss"]) else math.inf

    rates = {"FedAvg": (0.4,), FEDADAM: (0.1, 0.03)}.get(method, (CASES[title].job.rate,))
    while True:
        near = [(*rates[:k], factor * rates[k], *rates[k + 1 :]) for k in range(len(rates)) for factor in (0.5, 2)]
        best = min([rates, *near], key=cost)
        if best == rates:
            return rates
        rates = best


def _cell(title: str, method: str) -> str:
    rates = tuned(title, method)
    runs = [_result(title, method, rates, seed) for seed in SEEDS]
    if "accuracy" in runs[0]:
        values = [100 * run["accuracy"] for run in runs]
        return f"{statistics.mean(values):.1f} ± {statistics.stdev(values):.1f} %"
    values = [run["loss"] for run in runs]
    return f"{statistics.mean(values):.2f} ± {statistics.stdev(values):.2f}"


def table() -> tables.Table:
    """Return the table of the manual, from the stored runs."""
    rows = [[title, case.machines, *(_cell(title, method) for method in METHODS)] for title, case in CASES.items()]
    command = "python -m benchmarks.hosted.different_data"
    spread = "mean and standard deviation of three seeds"
    return tables.Table(["job", "machines", *METHODS], rows, command, "CPU, with simulated ranks", spread)


def main() -> None:
    """Measure what is missing."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    print(table().markdown())
    tables.write()


if __name__ == "__main__":
    main()
