"""One simulated rank of a LightningModule: its batches, its steps and its validation, in Lightning's order."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from lightning_dopt._utils.patch import ignore, kept_modes, patch, patched
from lightning_dopt.checkpoints.resumable_loader import SeededLoader
from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.comparison.fingerprint import Fingerprint
from lightning_dopt.comparison.limits import NeedsRealRanks, check_hooks, unchanged, without_collectives
from lightning_dopt.comparison.simulated_trainer import Logged, SimulatedTrainer, configured
from lightning_dopt.comparison.task import BATCH, EPOCH, VALIDATION, Job, seed_all
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import set_sampler_epoch
from lightning_dopt.strategies.base.optimizers import OptimizerIndex


class SimulatedRank:
    """A replica with its own data, optimizer, schedulers and random numbers."""

    def __init__(self, job: Job, rank: int) -> None:
        self.seed = job.seed
        self.rank = rank
        self.trainer = SimulatedTrainer(job, rank)
        self.module = self.trainer.lightning_module
        check_hooks(self.module, self.trainer.datamodule)
        with without_collectives():
            for owner in self.trainer.owners:
                owner.setup("fit")
            self.optimizer, self.schedules = configured(self.module)
            self.loader = _seeded(self.trainer.owners[0].train_dataloader(), "train_dataloader")
            self.val_loader = _seeded(self.trainer.owners[0].val_dataloader(), "val_dataloader")
        self.index = OptimizerIndex(self.module, [self.optimizer], job.strategy.clock_index)
        self._check()
        patch(self.module, log=ignore, log_dict=ignore)
        self._training_step = _with_index(self.module.training_step)
        self._stream = RandomStream()
        self._epoch: Iterator[tuple[int, Any]] | None = None
        self._batches: list[tuple[int, Any]] = []
        """The batches of the present step, each with its index in the epoch."""

    def _check(self) -> None:
        if len(self.index.groups[0]) < len(self.index.trainable):
            raise NeedsRealRanks("the optimizer lacks some trainable parameters")
        if any(nn.parameter.is_lazy(p) or not p.is_cpu for p in self.module.parameters()):
            raise NeedsRealRanks("the module has parameters that are lazy or not on the CPU")
        if any(isinstance(part, nn.SyncBatchNorm) for part in self.module.modules()):
            raise NeedsRealRanks("the module has a SyncBatchNorm")
        sampler = self.val_loader.sampler
        if isinstance(sampler, DistributedSampler) or len(sampler) != len(self.val_loader.dataset):
            raise NeedsRealRanks("each rank validates its own samples")

    @contextmanager
    def _running(self) -> Iterator[None]:
        with self._stream.active(), without_collectives():
            yield

    def load(self) -> None:
        """Take the batches of the next step. The last step of an epoch may have fewer."""
        epoch = self.trainer.current_epoch
        if self._epoch is None:
            seed_all(self.seed, EPOCH, self.rank, epoch)
            set_sampler_epoch(self.loader, epoch)
            self._epoch = enumerate(self.loader)
        with without_collectives():
            self._batches = list(islice(self._epoch, self.trainer.accumulate_grad_batches))

    def backward(self, seeds: bool = True) -> None:
        """Compute the gradients of the step. Without ``seeds``, a second pass draws other random numbers than the first."""
        with self._running(), unchanged(self.module, "training_step"):
            for index, batch in self._batches:
                if seeds:
                    seed_all(self.seed, BATCH, self.rank, self.trainer.current_epoch, index)
                output = self._training_step(batch, index)
                loss = output.get("loss") if isinstance(output, Mapping) else output
                if not isinstance(loss, Tensor):
                    raise NeedsRealRanks("training_step returns no loss")
                torch.autograd.backward(loss / self.trainer.accumulate_grad_batches)

    def update(self) -> None:
        """Clip the gradients, and step the optimizer."""
        limit = self.trainer.gradient_clip_val or 0.0
        parameters = self.index.trainable.values()
        if limit > 0 and str(self.trainer.gradient_clip_algorithm).lower().endswith("value"):
            nn.utils.clip_grad_value_(parameters, limit)
        elif limit > 0:
            nn.utils.clip_grad_norm_(parameters, limit)
        with self._running():
            self.optimizer.step()

    def end_step(self) -> None:
        """Count the step and advance the schedulers. The plan has read the learning rate by now."""
        self.trainer.global_step += 1
        index, _ = self._batches[-1]
        self._schedule("step", index + 1)
        if index + 1 == len(self.loader):
            self._schedule("epoch", self.trainer.current_epoch + 1)
            self._epoch = None

    def _schedule(self, interval: str, count: int) -> None:
        for each in self.schedules:
            if each.interval == interval and count % each.frequency == 0:
                each.scheduler.step()

    def count_epoch(self) -> None:
        """Count an epoch that has ended. A validation after its last step still belongs to it."""
        if self._epoch is None:
            self.trainer.current_epoch += 1

    def validation_hash(self) -> str:
        """Hash the size and the first batch of the validation data."""
        seed_all(self.seed, VALIDATION)
        return str(Fingerprint(len(self.val_loader.dataset), next(iter(self.val_loader))))

    def validate(self) -> dict[str, float]:
        """Return the metrics of the module's present weights."""
        module = self.module
        logged = Logged(module)
        step = _with_index(module.validation_step)
        log_dict = type(module).log_dict.__get__(module)
        with self._running(), torch.no_grad(), kept_modes(module), patched(module, log=logged.log, log_dict=log_dict):
            seed_all(self.seed, VALIDATION)
            module.eval()
            # Only one rank validates, so the others would miss a change.
            with unchanged(module, "validation_step", whole=True), self.trainer.for_all_ranks():
                for index, batch in enumerate(self.val_loader):
                    logged.batch = batch
                    step(batch, index)
            return logged.means()


def _seeded(loader: object, hook: str) -> SeededLoader:
    """Give a loader its own random numbers, as the strategies do."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        raise NeedsRealRanks(f"{hook} returns something else than one map-style DataLoader")
    if len(loader) == 0:
        raise RefusalError(f"compare(data=...): {hook} has no batch for a rank; use fewer ranks or smaller batches")
    return SeededLoader(loader, lambda _: (object(), torch.get_rng_state()))


def _with_index(step: Callable[..., Any]) -> Callable[[Any, int], Any]:
    """Let a step take ``batch_idx``, which Lightning passes only to those that want it."""
    if len(inspect.signature(step).parameters) > 1:
        return step
    return lambda batch, index: step(batch)
