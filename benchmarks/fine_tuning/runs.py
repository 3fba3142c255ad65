"""One training of a job, on simulated replicas or through a Trainer. Batches and dropout depend on the seed alone."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks.fine_tuning.jobs import Job
from lightning_dopt.comm.simulated import SimulatedWorld, lockstep
from lightning_dopt.comm.world import Comm
from lightning_dopt.engine import Engine
from lightning_dopt.engine.inner import state_tensor
from lightning_dopt.outer import roles_of

Scores = dict[str, float]


def _new_model(job: Job, seed: int) -> nn.Module:
    job.data()
    torch.manual_seed(seed)
    return job.model()


def _loss(job: Job, model: nn.Module, indices: Tensor, seed: int) -> Tensor:
    torch.default_generator.manual_seed(hash((seed, *indices.tolist())) % 2**32)
    samples = job.data().training
    return functional.cross_entropy(*model([samples[index] for index in indices.tolist()]))


@torch.no_grad()
def _scores(job: Job, model: nn.Module) -> Scores:
    """Return the held-out loss and accuracy, and the loss on the other text."""

    def loss_and_accuracy(samples: list[Any]) -> Tensor:
        rows = []
        for start in range(0, len(samples), 16):
            logits, targets = model(samples[start : start + 16])
            losses = functional.cross_entropy(logits, targets, reduction="none")
            rows.append(torch.stack([losses, 100.0 * (logits.argmax(-1) == targets)], dim=1))
        return torch.cat(rows).mean(0)

    model.eval()
    data = job.data()
    scores = dict(zip(("loss", "accuracy"), loss_and_accuracy(data.held_out), strict=True))
    if data.other is not None:
        scores["other"] = loss_and_accuracy(data.other)[0]
    return {name: round(float(value), 4) for name, value in scores.items()}


def _engine(plan: dopt.Plan, model: nn.Module, optimizer: torch.optim.Optimizer, world: SimulatedWorld) -> Engine:
    weights = {name: p for name, p in model.named_parameters() if p.requires_grad}
    return Engine(
        plan,
        weights,
        world,
        dict(model.named_buffers()),
        lr=lambda _: optimizer.param_groups[0]["lr"],
        optimizer_state=partial(state_tensor, optimizer, weights),
        optimizers=[optimizer],
        roles=roles_of(model),
    )


def simulated(job: Job, plan: dopt.Plan | None, seed: int) -> Scores:
    """Train all replicas in this process. Without a plan, one model takes the mean gradient of all ranks, as under DDP."""
    replicas = [_new_model(job, seed)]
    if plan is not None:
        replicas += [copy.deepcopy(replicas[0]) for _ in range(1, job.ranks)]
    optimizers = [job.optimizer(replica) for replica in replicas]
    schedules = [LambdaLR(optimizer, job.factor) for optimizer in optimizers]
    engines = []
    if plan is not None:
        engines = list(map(partial(_engine, plan), replicas, optimizers, SimulatedWorld.create(job.ranks)))

    @torch.no_grad()
    def on_all(hook: Callable[[Engine], Comm[None]]) -> None:
        if engines:
            lockstep([hook(engine) for engine in engines])

    for batches in job.batches(seed):
        on_all(Engine.before_step)
        for rank, indices in enumerate(batches):
            loss = _loss(job, replicas[rank % len(replicas)], indices, seed)
            (loss * len(replicas) / job.ranks).backward()
        on_all(Engine.on_gradients)
        for replica, optimizer, schedule in zip(replicas, optimizers, schedules, strict=True):
            if not job.sgd:
                nn.utils.clip_grad_norm_(replica.parameters(), 1.0, foreach=True)
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
        on_all(Engine.after_step)
    on_all(Engine.finish)

    for tensors in zip(*(replica.state_dict().values() for replica in replicas), strict=True):
        if tensors[0].is_floating_point():
            tensors[0].copy_(torch.stack(tensors).mean(0))
    return _scores(job, replicas[0])


class _Module(LightningModule):
    def __init__(self, job: Job, seed: int) -> None:
        super().__init__()
        self.job = job
        self.seed = seed
        self.model = _new_model(job, seed)

    def train_dataloader(self) -> DataLoader[Tensor]:
        return DataLoader(self.job.batches(self.seed)[:, self.global_rank], batch_size=None)

    def training_step(self, batch: Tensor) -> Tensor:
        return _loss(self.job, self.model, batch, self.seed)

    def configure_optimizers(self) -> Any:
        optimizer = self.job.optimizer(self.model)
        return [optimizer], [{"scheduler": LambdaLR(optimizer, self.job.factor), "interval": "step"}]


def fitted(job: Job, strategy: str, seed: int) -> Scores:
    """Train through a Trainer on real ranks, with a strategy that has no options."""
    kinds = {"ddp": DDPStrategy, "slow_link": dopt.SlowLinkStrategy}
    module = _Module(job, seed)
    Trainer(
        accelerator="cpu",
        devices=job.ranks,
        strategy=kinds[strategy](start_method="fork"),
        max_epochs=1,
        gradient_clip_val=None if job.sgd else 1.0,
        use_distributed_sampler=False,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module)
    return _scores(job, module.model)
