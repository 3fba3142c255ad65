"""Tell whether machines have the same data: by the script's declaration, or by a few samples that its loader reads.

Without such evidence the data count as different. That costs time at worst, while the opposite would leave samples unread.
"""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import os
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from numbers import Integral, Real
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.lightning import sized_len
from lightning_dopt.strategies.machine.samplers import plain_keys, twin_of

DECLARED = "dopt_data_id"
"""The attribute by which a data set declares its content. Machines with equal values have the same samples in the same order."""
SAMPLES = 8
"""The number of samples that stand for a data set."""
_DEPTH = 8


def keyed_hash(key: str, value: object) -> str:
    """Return a short hash that only those can compute who have the key of the run."""
    return hmac.new(key.encode(), repr(value).encode(), hashlib.sha256).hexdigest()[:12]


def spread(keys: Sequence[int]) -> list[int]:
    """Return :data:`SAMPLES` keys at equal distances."""
    places = {sample * (len(keys) - 1) // (SAMPLES - 1) for sample in range(SAMPLES) if len(keys)}
    return [int(keys[place]) for place in sorted(places)]


def is_indexed(loader: Any) -> bool:
    """Return whether a loader takes its samples by keys from a sampler, and not from a stream."""
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def evidence_of(loader: Any, keys: Sequence[Any] = ()) -> object | None:
    """Describe the data set of a loader by its declaration, or else by the samples with these keys; ``None`` if neither tells."""
    dataset: Any = getattr(loader, "dataset", loader)
    declared = getattr(dataset, DECLARED, None)
    if declared is not None:
        return sized_len(dataset), str(declared)
    if not is_indexed(loader) or not keys:
        return None
    try:
        samples = _read(loader, keys)
    except Exception:  # a hook may have yet to prepare the data set; if it is broken, training will say so
        return None
    # A data set may hand out only its indices, and leave the loading to the collate function or the module.
    if {value for sample in samples for value in sample} <= set(map(repr, _values(plain_keys(keys), _DEPTH))):
        return None
    return sized_len(dataset), samples


def _read(loader: DataLoader[Any], keys: Sequence[Any]) -> list[list[str]]:
    """Describe samples as the loader reads them: in a worker if it has any, since a file that is opened here would be shared."""
    reader = twin_of(
        loader,
        sampler=keys,
        batch_sampler=None if loader.batch_sampler is None else [[key] for key in keys],
        collate_fn=_describe,
        num_workers=min(loader.num_workers, 1),
        worker_init_fn=partial(_start_worker, loader.worker_init_fn),
        generator=torch.Generator().manual_seed(0),
        persistent_workers=False,
        pin_memory=False,
        _iterator=None,
    )
    # Augmentations draw alike on all machines, with or without workers.
    stream = RandomStream()
    stream.seed(0)
    with stream.active():
        return list(DataLoader.__iter__(reader))


def _start_worker(start: Callable[[int], None] | None, worker: int) -> None:
    if start is not None:
        start(worker)
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)


def _describe(samples: Any) -> list[str]:
    return list(map(repr, _values(samples, _DEPTH)))


def _values(sample: Any, depth: int) -> Iterator[Any]:
    if isinstance(sample, torch.Tensor):
        yield from _values_of_tensor(sample)
    elif isinstance(sample, Integral):
        yield int(sample)
    elif isinstance(sample, Real):
        yield f"{float(sample):.3g}"
    elif isinstance(sample, os.PathLike) or (isinstance(sample, str) and os.path.isabs(sample)):
        yield os.path.basename(sample)  # machines keep their copies in different folders
    elif depth and (parts := _parts(sample)) is not None:
        for part in parts:
            yield from _values(part, depth - 1)
    elif sample is not None:
        yield sample  # the text of an unknown object has its address, and so differs between machines


def _parts(sample: Any) -> list[Any] | None:
    if isinstance(sample, Mapping):
        return list(sample.values())
    if isinstance(sample, list | tuple):
        return list(sample)
    if hasattr(sample, "__array_interface__"):  # arrays and images
        array = np.asarray(sample)
        if array.dtype.kind in "biuf":
            return [torch.tensor(array.astype(float if array.dtype.kind == "f" else np.int64))]
        return [array.tolist()]
    if dataclasses.is_dataclass(sample):
        return [getattr(sample, field.name, None) for field in dataclasses.fields(sample)]
    if hasattr(sample, "to_dict"):  # graphs
        return [sample.to_dict()]
    if hasattr(sample, "__dict__") and not callable(sample):
        return list(vars(sample).values())
    return None


def _values_of_tensor(tensor: torch.Tensor) -> Iterator[Any]:
    """Yield the shape and a weighted sum. Few of its digits are kept, since processors round differently."""
    values = tensor.detach().cpu()
    if values.layout != torch.strided:
        values = values.to_sparse().coalesce().values()
    values = values.flatten()
    if values.is_complex():
        values = values.abs()
    if len(values) == 1:
        yield from _values(values.item(), 0)
        return
    # With weights of both signs, different samples have sums that differ in their first digit.
    weights = torch.arange(1, len(values) + 1, dtype=torch.float64, device="cpu").sin()
    digits = 3 if values.is_floating_point() else 9
    yield tuple(tensor.shape), f"{float(values.double().nan_to_num() @ weights):.{digits}g}"
