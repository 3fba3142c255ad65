"""One training of a job: through a Trainer on one or two processes, or on more ranks in a simulation."""

from __future__ import annotations

import functools
import multiprocessing
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import Any, TypeVar

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks.second_machine.jobs import Job
from benchmarks.second_machine.report import PLAIN
from lightning_dopt.engine.forecast.closed_form import settled
from lightning_dopt.engine.simulate import Replica
from lightning_dopt.outer import BoundedNesterov, Nesterov, roles_of
from lightning_dopt.sync.ladder import FRAGMENTS, Rung

T = TypeVar("T")
LINK = dopt.Link(mbit=20)
CLIP = 1.0
OTHER_RULES = {PLAIN: Nesterov(0.7, 0.7)}
"""The methods that are ``slow_link`` with another outer optimizer."""


class Training(LightningModule):
    """A job as a module. Rank 0 notes the validation loss of the final model."""

    def __init__(self, job: Job, rate: float, seed: int) -> None:
        super().__init__()
        self.job, self.rate, self.seed = job, rate, seed
        self.model = model_of(job, seed)

    def train_dataloader(self) -> DataLoader[Tensor]:
        return DataLoader(self.job.indices(self.global_rank, self.trainer.world_size, self.seed), batch_size=None)

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        return self.job.training_loss(self.model, batch)

    def configure_optimizers(self) -> Any:
        optimizer = self.job.make_optimizer([p for p in self.parameters() if p.requires_grad], self.rate)
        schedule = LambdaLR(optimizer, self.job.factor)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


def model_of(job: Job, seed: int) -> nn.Module:
    """Return the model at the start of a run."""
    torch.manual_seed(seed)
    model = job.model()
    if job.optimizer == "muon":  # it steps matrices only
        for vector in (p for p in model.parameters() if p.dim() != 2):
            vector.requires_grad_(False)
    return model


def apart(function: Callable[..., T], *arguments: Any) -> T:
    """Call a function in a forked process, which has the data already and leaves nothing behind."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(function, *arguments).result()


def train(job: Job, method: str, ranks: int, rate: float, seed: int, rung: Rung) -> float:
    """Return the final validation loss. ``method`` is ``"ddp"``, ``"slow_link"`` or a key of :data:`OTHER_RULES`."""
    if ranks > 2:
        return simulated(job, method, ranks, rate, seed, rung)
    strategy: Any = "auto" if ranks == 1 else DDPStrategy(start_method="fork")
    if method != "ddp":
        strategy = dopt.SlowLinkStrategy(**rung.options, outer=OTHER_RULES.get(method), start_method="fork")
    module = Training(job, rate, seed)
    options = {
        "logger": False,
        "use_distributed_sampler": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    trainer = Trainer(
        accelerator="cpu", devices=ranks, strategy=strategy, max_steps=job.steps, gradient_clip_val=CLIP, **options
    )
    trainer.fit(module)
    return job.validation_loss(module.model)


def simulated(job: Job, method: str, ranks: int, rate: float, seed: int, rung: Rung, **constants: Any) -> float:
    """Return the final validation loss of simulated ranks, with other ``constants`` of the rule if any are given."""
    model = model_of(job, seed)
    samples = [job.indices(rank, ranks, seed) for rank in range(ranks)]
    roles = {name: role for name, role in roles_of(model).items() if model.get_parameter(name).requires_grad}
    scale_tables = constants.pop("scale_tables", True)
    rule = BoundedNesterov(**{"roles": roles} | constants)  # a simulation has no module to ask
    plan = dopt.plans.slow_link(**rung.options, outer=OTHER_RULES.get(method, rule), scale_tables=scale_tables)
    if method == "ddp":  # the mean gradient is that of all batches in one
        samples, plan = [torch.cat(samples, 1)], dopt.Plan()

    def backward(rank: int, replica: Replica, step: int) -> None:
        for group in run.optimizers[rank].param_groups:
            group["lr"] = rate * job.factor(step - 1)
        forward: Any = functools.partial(torch.func.functional_call, model, replica)
        job.training_loss(forward, samples[rank][step - 1]).backward()
        nn.utils.clip_grad_norm_(replica.values(), CLIP)

    weights = {name: p for name, p in model.named_parameters() if p.requires_grad}
    run = dopt.Simulation(plan, len(samples), lambda _: weights, backward, lambda ps: job.make_optimizer(ps, rate))
    run.run(job.steps).finish()
    for name, weight in weights.items():
        weight.data = run.stacked(name).mean(0)
    return job.validation_loss(model)


def rung_of(job: Job, ranks: int) -> Rung:
    """Return the rung that fits :data:`LINK` and this processor. Times are those of the processor, so load changes them little."""
    module = Training(job, job.rate, 0)
    optimizer = module.configure_optimizers()["optimizer"]
    samples = job.indices(0, 1, 0)[0]

    def step() -> None:
        optimizer.zero_grad()
        job.training_loss(module.model, samples).backward()
        nn.utils.clip_grad_norm_(module.parameters(), CLIP)
        optimizer.step()

    weights = {name: p for name, p in module.named_parameters() if p.requires_grad}
    plan = dopt.plans.slow_link(**Rung(2, 4).options)
    run = dopt.Simulation(plan, 2, lambda _: weights, lambda *_: None, torch.optim.Adam).run(4 * FRAGMENTS)
    encoding = _seconds(lambda: run.run(2 * FRAGMENTS), 2) / (2 * FRAGMENTS)
    shapes = {name: p.shape for name, p in weights.items()}
    rung = settled(dopt.plans.slow_link(), ranks, shapes, LINK, step_seconds := _seconds(step, 5), encoding)
    assert rung is not None
    print(f"  {step_seconds:.3g} s a step, {encoding:.3g} s a message: {rung}", flush=True)
    return rung


def _seconds(work: Callable[[], object], times: int) -> float:
    spans = []
    for _ in range(times):
        began = time.process_time()
        work()
        spans.append(time.process_time() - began)
    return min(spans)
