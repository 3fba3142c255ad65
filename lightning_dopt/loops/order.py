"""Give the loaders of Fabric and of transformers their machine's order, as :meth:`SiteLoaders.adapt` gives it to Lightning's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler, SequentialSampler
from typing_extensions import override

from lightning_dopt.lightning import rank_zero_warn, sized_len
from lightning_dopt.strategies.machine.datasets import is_indexed
from lightning_dopt.strategies.machine.identity import is_split_between_machines
from lightning_dopt.strategies.machine.loaders import SiteLoaders, TrainingData
from lightning_dopt.strategies.machine.samplers import twin_of, with_batch_sampler, with_sampler


class MachineSampler(DistributedSampler[int]):
    """Reads in the order of this machine. A script may set its loaders up before the machine has a number.

    Args:
        sampler: The sampler that DDP would use.
        loaders: Returns the order of the present run, or ``None`` before the first one.
    """

    def __init__(self, sampler: DistributedSampler[int], loaders: Callable[[], SiteLoaders | None]) -> None:
        vars(self).update(vars(sampler))
        self._given = self._adapted = sampler
        self._present_loaders = loaders
        self._loaders: SiteLoaders | None = None

    @override
    def __iter__(self) -> Iterator[int]:
        start = self._follow_run()
        indices = self._indices()
        for position in range(len(self)):
            # A loop may take its first batch before it joins. Only then does a restarted machine learn where it has stopped.
            present = self._follow_run()
            if present != start:
                start = present
                indices = islice(self._indices(), position, None)
            yield from islice(indices, 1)

    def _indices(self) -> Iterator[int]:
        self._adapted.set_epoch(self.epoch)
        return iter(self._adapted)

    def _follow_run(self) -> tuple[SiteLoaders, str] | None:
        """Adapt the sampler to the present run. The result changes when the machine enters a run, and when it joins."""
        loaders = self._present_loaders()
        if loaders is None:
            return None
        if loaders is not self._loaders:
            self._loaders = loaders
            self._adapted = _adapted(self._given, loaders, TrainingData(None))
        return loaders, loaders.run


def for_fabric(loader: Any, loaders: Callable[[], SiteLoaders | None]) -> Any:
    """Return a loader with this machine's order, if it shuffles. Any other may be for predictions, which need their order."""
    sampler: Any = innermost_sampler(loader)
    if type(sampler) is not DistributedSampler or not sampler.shuffle or is_split_between_machines(sampler):
        return loader
    own = MachineSampler(sampler, loaders)
    if loader.batch_sampler is None or loader.batch_size is not None:
        return with_sampler(loader, own)
    return with_batch_sampler(loader, twin_of(loader.batch_sampler, sampler=own))


def for_transformers(loader: Any, loaders: SiteLoaders) -> None:
    """Replace the sampler of the Trainer's training loader. It has all samples, and accelerate divides its batches among ranks."""
    base = getattr(loader, "base_dataloader", loader)
    owner = _owner_of_sampler(base)
    sampler: Any = getattr(owner, "sampler", None)
    shuffles = hasattr(sampler, "initial_seed")  # accelerate's SeedableRandomSampler
    is_plain = is_indexed(base) and type(owner) is BatchSampler
    data = TrainingData(None)
    loaders.data = [data]
    if is_plain and shuffles and (sampler.replacement or len(sampler) != len(sampler.data_source)):
        # It draws samples instead of ordering them, so it needs only the machine's seed.
        data.name = loaders.names.of_dataset(base)
        data.is_divisible = True
        sampler.initial_seed = _adapted(_of_one_rank(sampler), loaders, TrainingData(None)).seed
    elif is_plain and (shuffles or (type(sampler) is SequentialSampler and loaders.folder is not None)):
        data.name = loaders.names.of_dataset(base)
        owner.sampler = _adapted(_of_one_rank(sampler), loaders, data)
        data.keys_per_batch = getattr(owner, "batch_size", None) or 1
    elif is_indexed(base) and owner is not base and sized_len(owner) is not None:
        data.name = loaders.names.of_sampler(base, owner, is_batch_sampler=True)
        if loaders.shares_epochs:
            vars(_holder_of(owner, base))["batch_sampler"] = loaders.shared_order(owner, data)
    else:
        data.name = loaders.names.of_loader(base)
    if loaders.number and not data.is_divisible:
        rank_zero_warn(
            "attach_trainer cannot shuffle this training data: machines with the same data and seed read the same batches; "
            "give each its own part, or its own seed"
        )


def _of_one_rank(sampler: Any) -> DistributedSampler[int]:
    """Return a ``DistributedSampler`` with the order of a sampler of transformers."""
    seed = getattr(sampler, "initial_seed", None)
    return DistributedSampler(sampler.data_source, num_replicas=1, rank=0, shuffle=seed is not None, seed=seed or 0)


def _adapted(sampler: Any, loaders: SiteLoaders, data: TrainingData) -> DistributedSampler[int]:
    adapted: DistributedSampler[int] = loaders.order_for(sampler, len(sampler.dataset), 1, data)
    return adapted


def _holder_of(batch_sampler: Any, loader: Any) -> Any:
    """Return the loader or the wrapper of accelerate that takes its batches from a batch sampler."""
    while loader.batch_sampler is not batch_sampler:
        loader = loader.batch_sampler
    return loader


def innermost_sampler(loader: Any) -> Any:
    """Return the sampler from which the batches of a loader are made, if there is one."""
    return getattr(_owner_of_sampler(loader), "sampler", None)


def _owner_of_sampler(loader: Any) -> Any:
    """Return the innermost batch sampler of a loader, or else the loader."""
    part = loader
    while getattr(part, "batch_sampler", None) is not None:
        part = part.batch_sampler
    return part
