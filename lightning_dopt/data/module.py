"""Partition the training set of any LightningDataModule by the rank of its Trainer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, get_args

import torch
from torch import Tensor
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
)

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt.data.partition import contiguous, dirichlet, iid, routed
from lightning_dopt.data.poisson import PoissonSampler
from lightning_dopt.data.sampler import Length, PartitionSampler, common_length
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, Trainer, is_overridden, update_dataloader

Partition = Literal["iid", "dirichlet", "contiguous", "routed"]

# Lightning checks whether a data module overrides these hooks, so only those that `data` overrides are forwarded.
_FORWARDED = (
    "teardown",
    "val_dataloader",
    "test_dataloader",
    "predict_dataloader",
    "state_dict",
    "load_state_dict",
    "transfer_batch_to_device",
    "on_before_batch_transfer",
    "on_after_batch_transfer",
    "on_exception",
)


def replica_of(trainer: Trainer | None) -> tuple[int, int]:
    """Return ``(replica, replicas)`` of this process: its rank and the world size, unless the strategy shards data differently.

    Strategies in which several ranks use the same samples (the stages of a pipeline) define ``distributed_sampler_kwargs``. Without
    a Trainer, or on a single device, the result is ``(0, 1)``.
    """
    sharding = trainer.distributed_sampler_kwargs if trainer is not None else None
    return (int(sharding["rank"]), int(sharding["num_replicas"])) if sharding is not None else (0, 1)


def rank_sampler(
    n_samples: int,
    trainer: Trainer | None,
    partition: Partition = "iid",
    alpha: float = 0.5,
    seed: int = 0,
    labels: Tensor | Sequence[int] | None = None,
    shuffle: bool = True,
    length: Length = "mean",
    poisson: int | None = None,
) -> PartitionSampler:
    """Create the sampler of this rank's part: parts do not overlap, and all samplers have the same length.

    Use it in ``train_dataloader`` of a data module, as ``DataLoader(..., sampler=rank_sampler(...))``; it
    works with the default arguments of the ``Trainer``. Every rank partitions the whole data set itself, so all of them
    must have the same samples in the same order.

    Args:
        n_samples: samples of the whole training set.
        trainer: the attached Trainer; determines the part (:func:`replica_of`).
        partition: a function of :mod:`lightning_dopt.data.partition`.
        alpha: concentration of ``dirichlet``; the other partitions ignore it.
        seed: seed of the partition and of the shuffles.
        labels: class of every sample for ``dirichlet``, route of every sample for ``routed``.
        shuffle: whether each pass over the part is permuted.
        length: samples per rank and epoch (:func:`lightning_dopt.data.sampler.common_length`).
        poisson: batch size of the loader, to draw batches by Poisson sampling (:class:`~lightning_dopt.data.PoissonSampler`).
            A private run draws from a secret, not from ``seed``.

    Raises:
        ValueError: a bad argument, fewer samples than ranks, or ``dirichlet`` or ``routed`` without one label per sample.
    """
    replica, replicas = replica_of(trainer)
    check_choice("rank_sampler", "partition", partition, get_args(Partition))
    parts = parts_of(n_samples, replicas, partition, alpha, seed, labels)
    # Ranks need different permutations: with equal ones, parts of the same size would be read in the same order of positions.
    part, own_seed, samples = parts[replica], seed * replicas + replica, common_length(parts, length)
    if poisson is not None:
        sampler = PoissonSampler(part, poisson, own_seed, samples)
        sampler.seeded = False  # all ranks know the seed of the partition
        return sampler
    return PartitionSampler(part, own_seed, shuffle, samples)


def parts_of(
    n_samples: int, replicas: int, partition: Partition, alpha: float, seed: int, labels: Tensor | Sequence[int] | None
) -> list[Tensor]:
    """Return the samples of each replica; see :func:`rank_sampler`."""
    if partition in ("dirichlet", "routed"):
        if labels is None or len(labels) != n_samples:
            raise RefusalError(
                f"rank_sampler(partition={partition!r}): needs labels, one for each of {n_samples} samples"
            )
        parts = dirichlet(labels, replicas, alpha, seed) if partition == "dirichlet" else routed(labels, replicas)
    else:
        parts = iid(n_samples, replicas, seed) if partition == "iid" else contiguous(n_samples, replicas)
    return parts


class PartitionedDataModule(LightningDataModule):
    """Gives every rank its own fixed part of the training set of another data module.

    The training ``DataLoader`` of ``data`` is recreated with a :class:`PartitionSampler` and otherwise unchanged;
    it shuffles if it did before. Everything else (validation, test, transfers, state) is that of ``data``, so
    validation is sharded by Lightning's ordinary ``DistributedSampler``.

    Args:
        data: the data module to partition. All ranks must create the same training set in the same order.
        partition: ``iid``, ``dirichlet`` (skewed label distributions), ``contiguous`` (consecutive samples) or ``routed``
            (by a route of every sample, see :func:`lightning_dopt.data.partition.routed`).
        alpha: concentration of ``dirichlet``: 0.1 is very heterogeneous, 100 nearly IID. The other partitions ignore it.
        seed: seed of the partition and of the shuffles.
        length: samples per rank and epoch: the ``mean`` size of the parts, the ``shortest`` or the ``longest``.
        labels: name of the training set's attribute with the labels, for ``dirichlet``, or the routes, for
            ``routed``; ``None`` tries ``targets`` and ``labels``, and the second tensor of a ``TensorDataset``.
        poisson: draw batches by Poisson sampling, for :class:`~lightning_dopt.callbacks.DifferentialPrivacy`. That draws
            from a secret, not from ``seed``.

    Raises:
        ValueError: a bad argument. When the loader is created: a training loader that is not one map-style ``DataLoader``
            with an ordinary sampler, or labels that cannot be found.
    """

    def __init__(
        self,
        data: LightningDataModule,
        partition: Partition = "iid",
        alpha: float = 0.5,
        seed: int = 0,
        length: Length = "mean",
        labels: str | None = None,
        poisson: bool = False,
    ) -> None:
        super().__init__()
        check_choice("PartitionedDataModule", "partition", partition, get_args(Partition))
        check_float("PartitionedDataModule", "alpha", alpha, 0.0, open_low=True, open_high=True)
        check_int("PartitionedDataModule", "seed", seed, 0)
        check_choice("PartitionedDataModule", "length", length, ("mean", "shortest", "longest"))
        self.data, self.partition, self.alpha, self.seed = data, partition, alpha, seed
        self.length, self.labels = length, labels
        self.poisson = check_flag("PartitionedDataModule", "poisson", poisson)
        for option in ("prepare_data_per_node", "allow_zero_length_dataloader_with_multiple_devices"):
            setattr(self, option, getattr(data, option))
        for hook in _FORWARDED:
            if is_overridden(hook, data, LightningDataModule):
                setattr(self, hook, getattr(data, hook))

    def prepare_data(self) -> None:
        """Call ``prepare_data`` of ``data``."""
        self.data.trainer = self.trainer  # Lightning attaches only the outer data module
        self.data.prepare_data()

    def setup(self, stage: str) -> None:
        """Call ``setup`` of ``data``."""
        self.data.trainer = self.trainer
        self.data.setup(stage)

    def train_dataloader(self) -> DataLoader:
        """Return the training loader of ``data`` with this rank's part."""
        loader = self.data.train_dataloader()
        shuffle = shuffles(loader)
        wanted = labels_of(loader.dataset, self.labels) if self.partition in ("dirichlet", "routed") else None
        size = len(loader.dataset)
        batch = loader.batch_size if self.poisson else None
        sampler = rank_sampler(
            size, self.trainer, self.partition, self.alpha, self.seed, wanted, shuffle, self.length, batch
        )
        return update_dataloader(loader, sampler)


def labels_of(dataset: Dataset, name: str | None = None) -> Tensor:
    """Return the label of every sample of a data set, without reading the samples; supports ``Subset`` and ``ConcatDataset``.

    Args:
        dataset: a map-style data set.
        name: the attribute with the labels; ``None`` tries ``targets``, ``labels`` and ``tensors[1]``.

    Raises:
        ValueError: no labels were found.
    """
    if name is None or not hasattr(dataset, name):
        if isinstance(dataset, Subset):
            return labels_of(dataset.dataset, name)[torch.as_tensor(dataset.indices)]
        if isinstance(dataset, ConcatDataset):
            return torch.cat([labels_of(part, name) for part in dataset.datasets])
        if name is None and isinstance(dataset, TensorDataset) and len(dataset.tensors) > 1:
            return dataset.tensors[1]
    for candidate in ("targets", "labels") if name is None else (name,):
        if hasattr(dataset, candidate):
            return torch.as_tensor(getattr(dataset, candidate))
    shown = "targets or labels" if name is None else name
    raise RefusalError(
        f"PartitionedDataModule(labels={name!r}): {type(dataset).__name__} has no attribute {shown}; "
        "set labels to the attribute with the label of every sample"
    )


def shuffles(loader: object) -> bool:
    """Whether a loader shuffles, by its sampler; refuses samplers that the partition cannot replace."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        what = type(loader.dataset).__name__ if isinstance(loader, DataLoader) else type(loader).__name__
        raise RefusalError(f"PartitionedDataModule: train_dataloader must return one map-style DataLoader, not {what}")
    sampler = loader.sampler
    if isinstance(sampler, DistributedSampler):
        return bool(sampler.shuffle)
    if isinstance(sampler, SequentialSampler):
        return False
    size = len(loader.dataset)  # type: ignore[arg-type]
    if isinstance(sampler, RandomSampler) and not sampler.replacement and len(sampler) == size:
        return True
    raise RefusalError(
        f"PartitionedDataModule: the training loader has a custom {type(sampler).__name__}, which the partition "
        "would replace; use shuffle=True or shuffle=False"
    )
