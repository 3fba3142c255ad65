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
from contextlib import suppress
from functools import partial
from itertools import chain
from numbers import Integral, Real
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.lightning import sized_len
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.machine.samplers import plain_keys, twin_of

DECLARED = "dopt_data_id"
"""The attribute by which a data set declares its content. Machines with equal values have the same samples in the same order."""
SAMPLES = 8
"""The number of samples that stand for a data set."""
VALUES = 256
"""The most values of a tensor that enter the hash of its sample."""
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
    declared = getattr(dataset, DECLARED, os.environ.get(launcher.SAME_DATA))
    if declared is not None:
        return sized_len(dataset), str(declared)
    if not is_indexed(loader) or not keys:
        return None
    indices = set(_describe(None, plain_keys(keys)))
    try:
        samples = _read(loader, keys)
        # A data set may hand out only its indices, and leave the loading to the collate function or the module.
        if indices.issuperset(chain(*samples)):
            samples = _read(loader, keys, loader.collate_fn)
            if len({frozenset(sample) - indices for sample in samples}) < 2:
                return None
    except Exception:  # a hook may have yet to prepare the data set; if it is broken, training will say so
        return None
    return sized_len(dataset), samples


def _read(loader: DataLoader[Any], keys: Sequence[Any], collate: Any = None) -> list[list[str]]:
    """Describe samples as the loader reads them: in a worker if it has any, since a file that is opened here would be shared."""
    reader = twin_of(
        loader,
        sampler=keys,
        batch_sampler=None if loader.batch_sampler is None else [[key] for key in keys],
        collate_fn=partial(_describe, collate),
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


def _describe(collate: Any, samples: Any) -> list[str]:
    leaves = _leaves(samples if collate is None else collate(samples), _DEPTH)
    return [repr(value) for leaf in leaves for value in _values(leaf)]


def hash_of_sample(key: str, sample: Any) -> int:
    """Return 40 bits for the tensors and texts of a sample; 0 if it has none. Single numbers are left out, as its index must be."""
    content = b""
    with suppress(Exception):  # the self-check then says that it has seen nothing
        content = b"".join(map(_bytes_of, _leaves(sample, _DEPTH)))
    if not content:
        return 0
    return int.from_bytes(hashlib.blake2b(content, digest_size=5, key=key.encode()[:64]).digest(), "big")


def _bytes_of(leaf: Any) -> bytes:
    if isinstance(leaf, str | bytes | list):
        return repr(leaf).encode()
    if isinstance(leaf, torch.Tensor) and leaf.dim() and leaf.is_cpu and leaf.layout == torch.strided:
        leaf = (leaf.float() if leaf.dtype == torch.bfloat16 else leaf).numpy(force=True)
    if isinstance(leaf, np.ndarray) and leaf.size > 1:
        # An odd stride does not stay in one column of an image.
        return bytes(leaf.flat[:: leaf.size // VALUES | 1].tobytes())
    return b""


def _leaves(sample: Any, depth: int) -> Iterator[Any]:
    """Yield the tensors, arrays, long lists of numbers and single values of a sample."""
    is_numbers = type(sample) is list and len(sample) > SAMPLES and set(map(type, sample)) <= {int, float}
    if is_numbers or isinstance(sample, torch.Tensor | Real):
        yield sample
    elif isinstance(sample, os.PathLike) or (isinstance(sample, str) and os.path.isabs(sample)):
        yield os.path.basename(sample)  # machines keep their copies in different folders
    elif hasattr(sample, "__array_interface__"):  # arrays and images
        array = np.asarray(sample)
        yield from [array] if array.dtype.kind in "biuf" else _leaves(array.tolist(), depth - 1)
    elif depth > 0 and (parts := _parts(sample)) is not None:
        for part in parts:
            yield from _leaves(part, depth - 1)
    elif sample is not None:
        yield sample


def _values(leaf: Any) -> Iterator[Any]:
    if isinstance(leaf, np.ndarray):
        leaf = torch.tensor(leaf.astype(float if leaf.dtype.kind == "f" else np.int64))
    if isinstance(leaf, torch.Tensor):
        yield from _values_of_tensor(leaf)
    elif isinstance(leaf, list):
        yield from chain(*map(_values, leaf))
    elif isinstance(leaf, Integral):
        yield int(leaf)
    elif isinstance(leaf, Real):
        yield f"{float(leaf):.3g}"
    else:
        yield leaf  # the text of an unknown object has its address, and so differs between machines


def _parts(sample: Any) -> list[Any] | None:
    if isinstance(sample, list | tuple):
        return list(sample)
    if isinstance(sample, Mapping):
        return list(sample.values())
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
        yield from _values(values.item())
        return
    # With weights of both signs, different samples have sums that differ in their first digit.
    weights = torch.arange(1, len(values) + 1, dtype=torch.float64, device="cpu").sin()
    digits = 3 if values.is_floating_point() else 9
    yield tuple(tensor.shape), f"{float(values.double().nan_to_num() @ weights):.{digits}g}"
