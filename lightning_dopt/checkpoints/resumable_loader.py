"""Data loaders with a separate random stream, so that a pass over the data can be repeated exactly."""

from __future__ import annotations

import io
import operator
import pickle
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, SupportsIndex

import torch
from torch import Tensor
from torch.utils import data
from typing_extensions import override

from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt.engine.equal import digests
from lightning_dopt.lightning import _private, rank_zero_warn, sized_len

Start = tuple[Any, torch.Tensor]
"""Which epoch it is (any hashable value) and the state of torch's CPU generator the epoch's first pass starts from."""


class SeededLoader:
    """Wraps a loader of batches so that it does not change the global random generators.

    Everything that the wrapped loader does in this process (shuffling, starting workers, loading items without workers)
    draws from a separate random stream. The stream depends only on the result of ``start``. The iterator is created with
    that state of torch's CPU generator, so samplers and workers get the same seeds as without the wrapper. Batches are
    loaded with a stream that is seeded by the next number from it. So the batches of a pass do not depend on numbers that
    the model draws meanwhile.

    A second pass within one epoch continues the stream if the pass before it was complete (a short loader that is cycled
    together with a longer one), and repeats that pass otherwise. The iterator is created with the first batch, not
    before, because hooks in between may draw numbers.

    All other attributes, reading and writing, and ``isinstance`` are those of the wrapped loader.

    Args:
        loader: Any iterable over batches, for instance a ``DataLoader``.
        start: Called with this object at the start of a pass.
    """

    __slots__ = ("_ended", "_epoch", "_given", "_loader", "_start", "_stream", "beginning")

    def __init__(self, loader: Any, start: Callable[[SeededLoader], Start]) -> None:
        self._loader = self._given = loader
        self._start = start
        self._stream = RandomStream()
        self._epoch: Any = None
        self._ended = False
        self.beginning: int | None = None
        """The :func:`beginning_of` the epoch's first pass; only a `ResumableLoader` notes it."""

    def __iter__(self) -> Iterator[Any]:
        return LoaderPass(self)

    def __len__(self) -> int:
        return len(self._loader)

    @override
    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """Let a copy or a pickle be that of the user's loader."""
        return operator.getitem, ([self._given], 0)

    def open(self) -> Iterator[Any]:
        """Start a pass. Returns the wrapped loader's iterator, for `fetch` only."""
        epoch, state = self._start(self)
        is_cycled = self._ended and epoch == self._epoch
        self._epoch = epoch
        self._ended = False
        batches: Iterator[Any]
        if is_cycled:
            with self._stream.active():
                batches = iter(self._loader)
            return batches
        source = torch.Generator()
        source.set_state(state)
        self._stream.seed(draw(source))
        self.on_first_pass()
        with self._stream.active():
            # Only the creation of the iterator draws from the epoch's state. The batches draw from the seeded stream.
            seeded = torch.get_rng_state()
            torch.set_rng_state(state)
            batches = iter(self._loader)
            torch.set_rng_state(seeded)
        return batches

    def fetch(self, batches: Iterator[Any], draws: bool = True) -> Any:
        """The next batch of a pass that `open` has started.

        Args:
            batches: The iterator that `open` has returned.
            draws: Whether this may draw random numbers in this process.

        Raises:
            StopIteration: the pass has ended.
        """
        try:
            if not draws:
                return next(batches)
            with self._stream.active():
                return next(batches)
        except StopIteration:
            self._ended = True
            raise

    def restart(self) -> None:
        """Let the next pass be the first of its epoch."""
        self._ended = False

    def on_first_pass(self) -> None:
        """Called at the start of the first pass of an epoch, before the wrapped loader draws numbers."""

    def __getattr__(self, name: str) -> Any:
        if name in SeededLoader.__slots__:  # not set yet: avoids endless recursion
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        own = any(name in getattr(cls, "__slots__", ()) for cls in type(self).__mro__)
        if own:
            object.__setattr__(self, name, value)
        else:
            setattr(self._loader, name, value)  # Lightning sets worker_init_fn

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._loader)  # for isinstance(), by which Lightning knows a DataLoader


class ResumableLoader(SeededLoader):
    """A `SeededLoader` for training that saves the generators which the user has given to the loader or its samplers.

    A ``torch.Generator`` passed as ``DataLoader(generator=...)`` or to a sampler continues from epoch to epoch.
    `state_dict` holds its state at the start of the epoch and its present one; `load_state_dict` restores one of them. The
    position within the epoch is not saved here, because Lightning prefetches and combines loaders:
    `lightning_dopt.checkpoints.resume.ExactResume` repeats the trainer's fetches.

    Lightning recognizes a loader that can be resumed within an epoch by these two methods.
    """

    __slots__ = ("_at_epoch_start",)

    def __init__(self, loader: Any, start: Callable[[SeededLoader], Start]) -> None:
        super().__init__(loader, start)
        self._at_epoch_start: list[torch.Tensor] = []

    @override
    def on_first_pass(self) -> None:
        """Save the generators for `state_dict`."""
        self._at_epoch_start = self._generator_states()
        self.beginning = None

    def state_dict(self) -> dict[str, Any]:
        """The user's generators at the start of the epoch (empty before the first) and now: tensors only."""
        return {"at_epoch_start": self._at_epoch_start, "now": self._generator_states()}

    def load_state_dict(self, state_dict: dict[str, Any], repeat_epoch: bool = False) -> None:
        """Restore the user's generators to their saved state or, with ``repeat_epoch``, to that at the start of the epoch."""
        saved = state_dict["at_epoch_start" if repeat_epoch else "now"]
        for generator, state in zip(_generators(self._loader), saved, strict=False):
            generator.set_state(state.cpu())

    @staticmethod
    def wrote(state: object) -> bool:
        """Whether ``state`` came from `state_dict`."""
        return isinstance(state, dict) and state.keys() == {"at_epoch_start", "now"}

    def _generator_states(self) -> list[torch.Tensor]:
        return [generator.get_state() for generator in _generators(self._loader)]


class LoaderPass(Iterator[Any]):
    """One pass over a `SeededLoader`, which starts with its first batch."""

    def __init__(self, loader: SeededLoader) -> None:
        self._loader = loader
        self._batches: Iterator[Any] | None = None
        self._draws = True

    def __next__(self) -> Any:
        if self._batches is not None:
            return self._loader.fetch(self._batches, self._draws)
        self._batches = self._loader.open()
        first = self._loader.fetch(self._batches)
        if type(self._loader) is ResumableLoader and self._loader.beginning is None:
            self._loader.beginning = beginning_of(self._loader, first)
        self._draws = may_draw(self._loader)
        return first


_SAMPLERS = (
    data.DistributedSampler,
    data.RandomSampler,
    data.SequentialSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
)
"""Samplers that draw from the global generators for the first index only, and keep no position."""


def _sampler_of(loader: Any) -> Any:
    """Return the sampler of a ``DataLoader`` within the batch samplers of torch."""
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    while type(sampler) is data.BatchSampler:
        sampler = sampler.sampler
    return sampler


class _Hasher(pickle.Pickler):
    """Writes a hash in place of each tensor, since a pickle has its address and all of the memory that it is a view of."""

    @override
    def persistent_id(self, value: Any) -> list[int] | str | None:
        if isinstance(value, Tensor):
            if value.is_sparse:
                value = value.coalesce()
            return digests([value if value.layout == torch.strided else value.values()])
        if isinstance(value, type):  # one that a function has defined cannot be pickled
            return value.__name__
        return None


def beginning_of(loader: Any, first_batch: Any) -> int:
    """Return a number that comes again if a loader repeats a pass from its start; -1 if the batch cannot be hashed.

    It is a hash of the first batch. A known sampler that shuffles always begins again, so there the loader's length suffices,
    and random numbers that no checkpoint holds may change the batch.
    """
    sampler = _sampler_of(loader) if getattr(loader.__class__, "__iter__", None) is data.DataLoader.__iter__ else None
    shuffles = type(sampler) is not data.SequentialSampler and getattr(sampler, "shuffle", True)
    is_known = type(sampler) in _SAMPLERS or type(_private.wrapped_sampler(sampler)) in _SAMPLERS
    is_ours = isinstance(sampler, PartitionSampler) and type(sampler).__module__.startswith("lightning_dopt.")
    if (is_known and shuffles) or is_ours or sized_len(loader) == 1:
        return len(loader)
    with io.BytesIO() as file, suppress(Exception):  # objects refuse to be pickled with any error
        _Hasher(file).dump(first_batch)
        return zlib.crc32(file.getvalue())
    return -1


def may_draw(loader: Any) -> bool:
    """Whether loading may draw from the global generators of this process after the first batch of a pass.

    It does not with a sampler of torch, if workers load the items or these are parts of given tensors.
    """
    if loader.__class__ is not data.DataLoader:
        return True
    sampler = _sampler_of(loader)
    if type(sampler) not in _SAMPLERS or getattr(sampler, "generator", None) is torch.default_generator:
        return True
    return not (loader.num_workers or _only_indexes(loader))


def _only_indexes(loader: Any) -> bool:
    """Whether a loader only takes items out of tensors."""
    items = loader.dataset
    while type(items) is data.Subset:
        items = items.dataset
    tensors = items.tensors if type(items) is data.TensorDataset else (items,)
    plain = loader.collate_fn in (data.default_collate, data.default_convert)
    return plain and all(type(tensor) is Tensor for tensor in tensors)


def draw(generator: torch.Generator | None = None) -> int:
    """Draw an integer from [0, 2^63) as a ``DataLoader`` does when it is iterated."""
    return int(torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator).item())


def unwrapped(loader: Any) -> Any:
    """Return the loader within a `SeededLoader`, or any other as it is."""
    return loader._loader if issubclass(type(loader), SeededLoader) else loader


def standing_for(loader: Any, given: Any) -> Any:
    """Return ``loader``, which a strategy has made from the ``given`` one in several steps; see :func:`as_given`."""
    if issubclass(type(loader), SeededLoader):
        loader._given = given
    return loader


def as_given(loader: Any) -> Any:
    """Return the loader that Lightning has given to the strategy, and for which this one stands during a fit."""
    return loader._given if issubclass(type(loader), SeededLoader) else loader


def is_stateful(loader: object) -> bool:
    """Whether ``loader`` saves its position itself (``state_dict`` and ``load_state_dict``), as torchdata's does."""
    return callable(getattr(loader, "state_dict", None)) and callable(getattr(loader, "load_state_dict", None))


def _generators(loader: Any) -> list[torch.Generator]:
    """Return the generators of a loader and its samplers, each once."""
    sampler = getattr(loader, "sampler", None)
    batch_sampler = getattr(loader, "batch_sampler", None)
    found = {}
    for owner in (loader, sampler, batch_sampler, getattr(batch_sampler, "sampler", None)):
        generator = getattr(owner, "generator", None)
        if isinstance(generator, torch.Generator):
            found[id(generator)] = generator
    return list(found.values())


def warn_if_inexact(loader: Any) -> None:
    """Warn if a run that resumes with a loader may differ from the uninterrupted one."""
    if getattr(loader, "num_workers", 0) == 0:
        return
    if getattr(loader, "persistent_workers", False):
        rank_zero_warn(
            "DataLoader(persistent_workers=True): random numbers drawn inside the workers continue from epoch to epoch and"
            " cannot be saved. If the data set draws any, this resumed run sees other ones; set persistent_workers=False"
            " for exact resume."
        )
    if not getattr(loader, "in_order", True):
        rank_zero_warn("DataLoader(in_order=False): the order of the batches is not repeatable, nor is resume exact.")
