"""One simulated rank of a LightningModule: its batches, its steps and its validation, in Lightning's order."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DistributedSampler

from lightning_dopt._utils.patch import ignore, kept_modes, patch, patched
from lightning_dopt._utils.random import forked_random, key
from lightning_dopt.checkpoints.resumable_loader import SeededLoader
from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.comparison.clients import Clients, seeded
from lightning_dopt.comparison.fingerprint import Fingerprint
from lightning_dopt.comparison.limits import NeedsRealRanks, Weights, check_hooks, unchanged, without_collectives
from lightning_dopt.comparison.simulated_trainer import Logged, SimulatedTrainer, configured
from lightning_dopt.comparison.task import BATCH, TEST, VALIDATION, seed_all, test_loader
from lightning_dopt.lightning import move_data_to_device
from lightning_dopt.strategies.base.optimizers import OptimizerIndex


class SimulatedRank:
    """A replica with its own data, optimizer, schedulers and random numbers.

    Args:
        clients: The data of the run.
        rank: Its number.
        is_shared: Whether it will stand for other ranks too.
    """

    def __init__(self, clients: Clients, rank: int, is_shared: bool = False) -> None:
        self.clients = clients
        self.job = job = clients.job
        self.device = torch.device(job.task.device)
        self._epoch_steps = clients.steps_per_epoch
        self._take(clients.trainer(rank))
        self.module = self.trainer.lightning_module
        check_hooks(self.module, self.trainer.datamodule)
        if any(nn.parameter.is_lazy(p) or p.is_meta for p in self.module.parameters()):
            raise NeedsRealRanks("the module has parameters without values")
        self.module.to(self.device)
        with without_collectives(), self.trainer.for_all_ranks() if is_shared else nullcontext():
            self.optimizer, self.schedules = configured(self.module)
        self.index = OptimizerIndex(self.module, [self.optimizer], job.strategy.clock_index)
        self._check()
        patch(self.module, log=ignore, log_dict=ignore)
        self._training_step = _with_index(self.module.training_step)
        self._weights = Weights(self.module)
        self._stream = RandomStream()
        self._is_running = False
        self._step_batches: list[tuple[int, Any]] = []

    def _take(self, trainer: SimulatedTrainer) -> None:
        self.trainer = trainer
        self.rank = trainer.global_rank
        self.batches = self.clients.batches(trainer)
        trainer.set_epochs(self._epoch_steps)

    def become(self, rank: int) -> None:
        """Continue as another client, with its data."""
        step = self.trainer.global_step
        self._take(self.clients.trainer(rank, self.module))
        self.trainer.global_step = step

    def _check(self) -> None:
        if len(self.index.groups[0]) < len(self.index.trainable):
            raise NeedsRealRanks("the optimizer lacks some trainable parameters")
        if any(isinstance(part, nn.SyncBatchNorm) for part in self.module.modules()):
            raise NeedsRealRanks("the module has a SyncBatchNorm")

    @contextmanager
    def running(self) -> Iterator[None]:
        """Within the block, the user's code has this rank's random numbers. Blocks may be nested."""
        if self._is_running:
            yield
            return
        with self._stream.active(), without_collectives(), patched(self, _is_running=True):
            yield

    def load(self, position: int) -> None:
        """Take the batches of the next step, from a position in this rank's steps."""
        self.trainer.current_epoch = self.trainer.global_step // self._epoch_steps
        with self.running():
            self._step_batches = self._moved(self.batches.of_step(position))

    def _moved(self, batch: Any) -> Any:
        return batch if self.device.type == "cpu" else move_data_to_device(batch, self.device)

    def backward(self, seeds: bool = True) -> None:
        """Compute the gradients of the step. Without ``seeds``, a second pass draws other random numbers than the first."""
        count = self.trainer.accumulate_grad_batches
        with self.running(), self._weights.unchanged("training_step"):
            for index, batch in self._step_batches:
                occasion = (BATCH, self.rank, self.batches.epoch, index)
                if seeds:
                    seed_all(self.job.seed, *occasion)
                with self._seeded_device(*occasion, seeds):
                    output = self._training_step(batch, index)
                loss = output.get("loss") if isinstance(output, Mapping) else output
                if not isinstance(loss, Tensor):
                    raise NeedsRealRanks("training_step returns no loss")
                torch.autograd.backward(loss if count == 1 else loss / count)

    def _seeded_device(self, *occasion: int) -> AbstractContextManager[None]:
        if self.device.type == "cpu":
            return nullcontext()
        return forked_random(self.device, key(self.job.seed, *occasion))

    def update(self, clips: bool) -> None:
        """Clip the gradients unless the plan has done that, and step the optimizer."""
        limit = self.trainer.gradient_clip_val if clips else None
        parameters = self.index.trainable.values()
        if limit and self.trainer.gradient_clip_algorithm == "value":
            nn.utils.clip_grad_value_(parameters, limit)
        elif limit:
            nn.utils.clip_grad_norm_(parameters, limit)
        with self.running():
            self.optimizer.step()

    def end_step(self) -> None:
        """Count a step, also one that this rank has rested, and advance the schedulers. The plan has read the rate by now."""
        trainer = self.trainer
        trainer.current_epoch, place = divmod(trainer.global_step, self._epoch_steps)
        trainer.global_step += 1
        if not self.schedules:
            return
        self._schedule("step", min((place + 1) * trainer.accumulate_grad_batches, len(self.batches.loader)))
        if place + 1 == self._epoch_steps:
            self._schedule("epoch", trainer.current_epoch + 1)

    def _schedule(self, interval: str, count: int) -> None:
        for each in self.schedules:
            if each.interval == interval and count % each.frequency == 0:
                each.scheduler.step()

    @cached_property
    def val_loader(self) -> SeededLoader:
        """The validation data of this rank."""
        return seeded(self.clients.loader(self.trainer, "val_dataloader"), "val_dataloader")

    def validation_hash(self) -> str:
        """Hash the size and the first batch of the validation data.

        Raises:
            NeedsRealRanks: the loader has only some of its samples.
        """
        sampler = self.val_loader.sampler
        if isinstance(sampler, DistributedSampler) or len(sampler) != len(self.val_loader.dataset):
            raise NeedsRealRanks("each rank validates its own samples")
        seed_all(self.job.seed, VALIDATION)
        return str(Fingerprint(len(self.val_loader.dataset), next(iter(self.val_loader))))

    def validate(self, for_all: bool) -> dict[str, float]:
        """Return the metrics of the module's present weights; after the last step also those of the test data."""
        loaders = {"": self.val_loader}
        with self.trainer.for_all_ranks() if for_all else nullcontext():
            if self.job.task.test and self.trainer.global_step == self.job.steps:
                with without_collectives():
                    loaders[TEST] = seeded(test_loader(self.trainer, self.job.seed), "test_dataloader")
            measured = {prefix: self._measure(loader) for prefix, loader in loaders.items()}
        return {prefix + name: value for prefix, metrics in measured.items() for name, value in metrics.items()}

    def _measure(self, loader: SeededLoader) -> dict[str, float]:
        module = self.module
        logged = Logged(module)
        step = _with_index(module.validation_step)
        log_dict = type(module).log_dict.__get__(module)
        with self.running(), torch.no_grad(), kept_modes(module), patched(module, log=logged.log, log_dict=log_dict):
            seed_all(self.job.seed, VALIDATION)
            module.eval()
            # If only one rank validates, the others would miss a change.
            with unchanged(module, "validation_step or a hook around it"), self._seeded_device(VALIDATION):
                logged.call_hook(module.on_validation_epoch_start)
                for index, batch in enumerate(loader):
                    logged.batch = self._moved(batch)
                    step(logged.batch, index)
                logged.call_hook(module.on_validation_epoch_end)
            return logged.means()


def _with_index(step: Callable[..., Any]) -> Callable[[Any, int], Any]:
    """Let a step take ``batch_idx``, which Lightning passes only to those that want it."""
    if len(inspect.signature(step).parameters) > 1:
        return step
    return lambda batch, index: step(batch)
