"""``python -m benchmarks.strategies.replica.loss``: the loss of four servers with four devices each, beside DDP.

A server is simulated as one rank with the batches of its devices, which the tests show to be the same. The first seed searches the
learning rate of each method in factors of two, until both neighbors are worse. Three other seeds give the result.
"""

from __future__ import annotations

import functools
import json
import statistics
from dataclasses import asdict, replace
from typing import Any

import torch

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.second_machine.jobs import JOBS, Job
from benchmarks.second_machine.runs import model_of
from benchmarks.support.search import best_rate
from lightning_dopt.engine.simulate import Replica

SERVERS, DEVICES, STEPS = 4, 4, 300
METHODS = {
    "DDP": (dopt.Plan(), 1),
    '`"compressed_ddp"`': (dopt.plans.compressed_ddp(), SERVERS),
    '`"gossip"`': (dopt.plans.gossip(order="awc"), SERVERS),
    "`GossipStrategy(within=1)`: all sixteen devices gossip": (dopt.plans.gossip(), SERVERS * DEVICES),
}
TASKS = {
    "a two-layer GPT": replace(JOBS["small_gpt"], steps=STEPS, batch_size=1, rate=6e-3),
    "a ConvNet on CIFAR-10": replace(JOBS["non_iid"], steps=STEPS, batch_size=4, sorted_by_target=False, rate=6e-3),
}


def train(job: Job, plan: dopt.Plan, replicas: int, seed: int, rate: float) -> float:
    """Return the validation loss of the mean model, if so many replicas divide the batches of all devices."""
    model = model_of(job, seed)
    of_devices = [job.indices(rank, SERVERS * DEVICES, seed) for rank in range(SERVERS * DEVICES)]
    samples = torch.cat(of_devices, 1).chunk(replicas, 1)

    def backward(rank: int, replica: Replica, step: int) -> None:
        for group in run.optimizers[rank].param_groups:
            group["lr"] = rate * job.factor(step - 1)
        forward: Any = functools.partial(torch.func.functional_call, model, replica)
        job.training_loss(forward, samples[rank][step - 1]).backward()

    weights = dict(model.named_parameters())
    run = dopt.Simulation(plan, replicas, lambda _: weights, backward, lambda ps: job.make_optimizer(ps, rate))
    run.run(job.steps).finish()
    for name, weight in weights.items():
        weight.data = run.stacked(name).mean(0)
    return job.validation_loss(model)


def main() -> None:
    torch.set_num_threads(1)
    rows = []
    for name, (plan, replicas) in METHODS.items():
        cells = []
        for job in TASKS.values():
            rate, _ = best_rate(functools.partial(train, job, plan, replicas, 0), job.rate)
            losses = [train(job, plan, replicas, seed, rate) for seed in (1, 2, 3)]
            cells.append(f"{statistics.mean(losses):.3f} ± {statistics.stdev(losses):.3f} ({rate:g})")
        rows.append([name, *cells])
        print(*rows[-1], flush=True)
    spread = "mean and standard deviation of three seeds; a fourth chose the learning rate in brackets"
    table = tables.Table(["strategy", *TASKS], rows, "python -m benchmarks.strategies.replica.loss", "CPU", spread)
    (tables.RESULTS / "servers_loss.json").write_text(json.dumps(asdict(table), indent=1) + "\n")


if __name__ == "__main__":
    main()
