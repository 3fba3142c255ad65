"""The training data of a site: an order of its own, or a share of the samples."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt._utils.random import key
from lightning_dopt.data.poisson import PoissonSampler
from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Trainer, _private, rank_zero_warn, sized_len
from lightning_dopt.sites.options import OWNER
from lightning_dopt.strategies.machine.datasets import is_indexed
from lightning_dopt.strategies.machine.first_pass import (
    Bookmark,
    EpochSampler,
    FirstPassSampler,
    order_of,
    part_of_rank,
    shared_seed,
)
from lightning_dopt.strategies.machine.held_out import end_common_seed
from lightning_dopt.strategies.machine.identity import DataNames, is_split_between_machines, own_name
from lightning_dopt.strategies.machine.samplers import (
    Draws,
    SharedOrder,
    WrappedOrder,
    batches_by_itself,
    sampler_of,
    twin_of,
    with_batch_sampler,
    with_sampler,
)
from lightning_dopt_command.store.calendar import Calendar

_OF_TORCH = (
    RandomSampler,
    SequentialSampler,
    torch.utils.data.SubsetRandomSampler,
    torch.utils.data.WeightedRandomSampler,
)
"""Samplers in which it does not matter which samples share a batch."""


@dataclass
class TrainingData:
    """One training loader of a site."""

    name: str | None
    """See :class:`~.identity.DataNames`."""
    is_divisible: bool = False
    """Whether machines with the same data read different samples first, so that each may stop within a pass."""
    order: EpochSampler | SharedOrder | None = None
    """The sampler that reads this machine's share of each epoch, if it has one."""
    batches: int = 0
    keys_per_batch: int = 1


class SiteLoaders:
    """Changes the samplers of a site's training loaders. Site 0 without ``shares`` or a launcher reads what DDP reads.

    Args:
        number: Number of the site.
        shares: Into how many parts the sites divide the samples; ``None`` lets each read all.
        folder: The folder of ``dopt host`` or ``dopt join``. Machines under them read in the order of :mod:`.first_pass`.
        names: Names the data; ``None`` names them without the other ranks.
    """

    def __init__(
        self, number: int, shares: int | None, folder: Path | None = None, names: DataNames | None = None
    ) -> None:
        self.number = number
        self.shares = shares
        self.folder = folder
        self.names = names or DataNames("")
        self.run = ""
        """A name of the run, from the time at which this site has joined it."""
        self.began = 0
        """The run's step at which this order of the data began: a site that returns without a checkpoint takes a new one."""
        self.training = False
        self.shares_epochs = False
        """Whether the loop's epochs are those of the run's calendar."""
        self.seed_of_rank = 0
        """Differs between ranks that have different random numbers, which their samplers may rely on."""
        self.epoch: Callable[[], int] = int
        """Returns the present epoch."""
        self.data: list[TrainingData] = []
        """The present training loaders. A reload replaces the list."""
        self.kept_name = ""
        """The name of the data in a script that loads new ones for its epochs; see :mod:`..sites.lengths`."""
        self._first_epoch = 0
        """The epoch before which the present samplers have not been used on any machine."""
        self._is_new_setup = False
        self._share_of_epoch: tuple[float, float] | None = None
        self._samplers: list[tuple[Any, int]] = []

    def watch(self, trainer: Trainer) -> Callable[[], None]:
        """Set :attr:`training` while Lightning creates the training loaders; its stage does not tell. Returns an undo function."""
        setup_data = trainer.fit_loop.setup_data
        self.epoch = lambda: trainer.current_epoch

        def watched() -> None:
            with patched(self, training=True, _is_new_setup=True):
                if trainer.reload_dataloaders_every_n_epochs:  # type: ignore[attr-defined]
                    self._first_epoch = trainer.current_epoch
                setup_data()

        return patch(trainer.fit_loop, setup_data=watched)

    def adapt(self, loader: Any) -> Any:
        """Return the loader that this site trains on. The user's loader and sampler stay as they are. Collective.

        Raises:
            ValueError: ``shares``, and samples that cannot be divided.
        """
        if end_common_seed():
            self.seed_of_rank = torch.distributed.get_rank()
        if self._is_new_setup:
            self._is_new_setup = False
            self.data = []
            self._samplers = []
        data = TrainingData(self.names.of_loader(loader))
        self.data.append(data)
        if not is_indexed(loader):
            self._explain(None)
            return loader
        adapted = self._with_order(loader, data)
        if data.order is not None:
            data.batches = len(adapted)
        return adapted

    def _with_order(self, loader: Any, data: TrainingData) -> Any:
        sampler = sampler_of(loader)
        batch_size = getattr(loader.batch_sampler, "batch_size", None) or 1
        if self.shares_epochs and not _is_known(sampler):
            return self._with_shared_order(loader, sampler, data)
        is_nested = sampler is loader.batch_sampler
        if is_nested:
            sampler = getattr(sampler, "sampler", None)
        own = self.order_for(sampler, len(loader.dataset), batch_size, data)
        if own is sampler:
            return loader
        if is_nested:
            return with_batch_sampler(loader, twin_of(loader.batch_sampler, sampler=own))
        return with_sampler(loader, own)

    def order_for(self, sampler: Any, size: int, batch_size: int, data: TrainingData) -> Any:
        """Return a ``DistributedSampler`` over so many samples with this site's order, or else the same sampler."""
        if not isinstance(sampler, DistributedSampler):
            # Sites have global seeds of their own.
            data.is_divisible = isinstance(sampler, RandomSampler) and sampler.generator is None
            self._explain(sampler, data.is_divisible)
            return sampler
        if self.shares is not None:
            sampler = self._share(sampler, size, batch_size)
        elif self.shares_epochs and is_split_between_machines(sampler):
            return sampler
        elif self.folder is not None and type(sampler) in (DistributedSampler, PartitionSampler):
            sampler = self._in_shared_order(sampler, size)
        elif not sampler.shuffle:
            self._explain(sampler)
            return sampler
        sampler = copy.copy(sampler)
        data.is_divisible = self.shares is None
        if isinstance(sampler, EpochSampler):
            self._divide(data, sampler, batch_size)
        self._samplers.append((sampler, sampler.seed))
        self.begin_at(self.began)
        return sampler

    def _with_shared_order(self, loader: Any, sampler: Any, data: TrainingData) -> Any:
        """Return a copy of a loader that reads this machine's share of the order of a sampler of the script's."""
        if self.shares is not None:
            raise self._cannot_share(f"the sampler {type(sampler).__name__}")
        if sized_len(sampler) is None:
            return loader
        makes_batches = loader.batch_sampler is not None and batches_by_itself(loader)
        batch_size = loader.batch_sampler.batch_size if makes_batches else 1
        inner = _private.wrapped_sampler(sampler)
        if inner is not None:
            wrapped = WrappedOrder(sampler, self.number, Draws(inner, shared_seed(), self._first_epoch))
            self._divide(data, wrapped, batch_size)
            self._samplers.append((wrapped, wrapped.seed))
            self.begin_at(self.began)
            return with_sampler(loader, wrapped)
        if makes_batches and type(sampler) not in _OF_TORCH:
            # The sampler may put samples side by side that belong into one batch.
            if data.name is not None:
                data.name += f" in {batch_size}"
            return with_batch_sampler(loader, self.shared_order(loader.batch_sampler, data))
        return with_sampler(loader, self.shared_order(sampler, data, batch_size))

    def shared_order(self, sampler: Any, data: TrainingData, keys_per_batch: int = 1) -> SharedOrder:
        """Return an object that stands for a sampler or batch sampler with a length, and yields this machine's share."""
        draws = Draws(sampler, key(shared_seed(), self.seed_of_rank), self._first_epoch)
        order = SharedOrder(draws, self.number, lambda: self.epoch())
        self._divide(data, order, keys_per_batch)
        return order

    def _divide(self, data: TrainingData, order: EpochSampler | SharedOrder, keys_per_batch: int) -> None:
        order.share_of_epoch = self._share_of_epoch
        data.order = order
        data.is_divisible = True
        data.keys_per_batch = keys_per_batch

    def begin_at(self, step: int) -> None:
        """Shuffle as a site does that began at this step of the run."""
        self.began = step
        for sampler, seed in self._samplers:
            if self.number == 0 and step == 0:
                sampler.seed = seed
            else:
                sampler.seed = key(seed, self.number, step) % 2**31
            if isinstance(sampler, FirstPassSampler) and self.folder is not None and self.run:
                name = f"{self.run}-{len(sampler.indices)}-{dist.get_rank()}.json"
                sampler.continue_at(Bookmark(self.folder / "read" / name), step)

    @property
    def name(self) -> str:
        """A name of the training data, which is equal on the machines that share one weight in the rounds."""
        return self.kept_name or self.names.joined([data.name for data in self.data], self.number)

    @property
    def name_in_epochs(self) -> str:
        """A name of the training data, which is equal on the machines that divide an epoch between them."""
        return self.name if self.is_divisible else own_name(self.number)

    @property
    def observed_name_in_epochs(self) -> str:
        """The same for the present loaders, whatever the :attr:`kept_name` is."""
        with patched(self, kept_name=""):
            return self.name_in_epochs

    @property
    def is_divisible(self) -> bool:
        """See :attr:`TrainingData.is_divisible`."""
        return all(data.is_divisible for data in self.data)

    def after_first_batch(self) -> None:
        """Stop dividing a loader that has given a batch without asking its sampler."""
        for data in self.data:
            if data.order is not None and not data.order.has_begun:
                data.is_divisible = False
                data.order = None

    def begin_epoch(self, calendar: Calendar) -> None:
        """Let the next pass begin at this machine's share of the data."""
        self._share_of_epoch = calendar.share_of(self.number)
        for data in self.data:
            if data.order is not None:
                data.order.share_of_epoch = self._share_of_epoch
                data.order.passes_before = 0

    def repeat(self) -> None:
        """Let the next pass be a further one of the same epoch, in a new order."""
        for data in self.data:
            if data.order is not None:
                data.order.passes_before += 1
        for sampler, _ in self._samplers:
            if not isinstance(sampler, EpochSampler):
                sampler.seed = key(sampler.seed) % 2**31

    def _in_shared_order(self, sampler: Any, size: int) -> FirstPassSampler:
        """Return a sampler with this rank's part of the samples, in the machine's order."""
        if self.shares_epochs:
            return EpochSampler(sampler, self.number, size)
        indices = part_of_rank(sampler, order_of(self.number, size, sampler.shuffle))
        return FirstPassSampler(indices, sampler.seed, sampler.shuffle, len(sampler))

    def _share(self, sampler: Any, size: int, batch_size: int) -> PartitionSampler:
        """Keep those of a rank's samples that are in this site's share. Shares depend on the size of the data set alone."""
        assert self.shares is not None
        # One fixed seed, so that all sites divide the samples alike.
        order = torch.randperm(size, generator=torch.Generator().manual_seed(0), device="cpu")
        in_share = order % self.shares == self.number % self.shares
        length = math.ceil(len(sampler) / self.shares)
        if isinstance(sampler, PartitionSampler) and not isinstance(sampler, PoissonSampler):
            indices = sampler.indices[in_share[sampler.indices]]
            # An epoch of whole batches stays one.
            if len(sampler) % batch_size == 0:
                length = math.ceil(length / batch_size) * batch_size
        elif type(sampler) is DistributedSampler:
            indices = in_share.nonzero().view(-1)[sampler.rank :: sampler.num_replicas]
        else:
            raise self._cannot_share(f"the sampler {type(sampler).__name__}")
        if not len(indices):
            raise RefusalError(
                f"{OWNER}(shares={self.shares}): {size} samples leave none for a rank of this machine; use fewer shares"
            )
        return PartitionSampler(indices, sampler.seed, sampler.shuffle, length)

    def _cannot_share(self, what: str) -> ValueError:
        return RefusalError(
            f"{OWNER}(shares={self.shares}): cannot divide {what}; remove the shares argument, and choose the data by "
            "trainer.strategy.site_number"
        )

    def _explain(self, sampler: Any, draws: bool = False) -> None:
        """Refuse ``shares`` for a loader that stays as it is, or warn that sites may read the same batches."""
        if self.shares is not None:
            raise self._cannot_share("a stream, or a loader without Lightning's DistributedSampler")
        # A run with shared epochs compares the batches themselves.
        if self.number and not draws and not self.shares_epochs:
            rank_zero_warn(
                f"{OWNER} cannot shuffle this training loader: machines with the same data read the same batches, unless you "
                "choose them by trainer.strategy.site_number"
            )


def _is_known(sampler: Any) -> bool:
    """Return whether :meth:`SiteLoaders.order_for` handles a sampler. Poisson sampling must stay independent on each machine."""
    if isinstance(sampler, DistributedSampler) and is_split_between_machines(sampler):
        return True
    return type(sampler) is DistributedSampler or isinstance(sampler, PartitionSampler)
