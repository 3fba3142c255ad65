"""Divide the order of any sampler between the machines that have the same data.

All of them draw the order of an epoch from the script's own sampler, with equal random numbers. Each then takes its share.
No constructor of the script's classes is called, and its objects keep their attributes.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import islice
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.utils.data import BatchSampler
from typing_extensions import override

from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints.rng import RandomStream
from lightning_dopt.lightning import _private
from lightning_dopt.strategies.machine.first_pass import WHOLE, EpochSampler

T = TypeVar("T")

_GOLDEN = (5**0.5 - 1) / 2
_KEYS_AT_ONCE = 4096


def twin_of(original: T, **values: Any) -> T:
    """Return a shallow copy with some other attributes. It runs no code of the object's class."""
    twin = object.__new__(type(original))
    vars(twin).update(vars(original), **values)
    return twin


def batches_by_itself(loader: Any) -> bool:
    """Return whether a loader only cuts the keys of its sampler into batches."""
    return type(loader.batch_sampler) is BatchSampler or loader.batch_size is not None


def sampler_of(loader: Any) -> Any:
    """Return the object that decides the order of a loader: its sampler, or a batch sampler of the script's."""
    if loader.batch_sampler is None:
        return loader.sampler
    if batches_by_itself(loader):
        return loader.batch_sampler.sampler
    return loader.batch_sampler


def with_sampler(loader: T, sampler: Any) -> T:
    """Return a copy of a loader with another object in place of :func:`sampler_of`."""
    given: Any = loader
    if given.batch_sampler is None:
        return twin_of(loader, sampler=sampler, _iterator=None)
    if not batches_by_itself(given):
        return with_batch_sampler(loader, sampler)
    return twin_of(loader, sampler=sampler, batch_sampler=twin_of(given.batch_sampler, sampler=sampler), _iterator=None)


def with_batch_sampler(loader: T, batch_sampler: Any) -> T:
    """Return a copy of a loader with other batches."""
    return twin_of(loader, batch_sampler=batch_sampler, _iterator=None)


def plain_keys(keys: Any) -> Any:
    """Return keys, or batches of them, without tensors and arrays."""
    if hasattr(keys, "tolist"):
        return keys.tolist()
    if isinstance(keys, list | tuple):
        return [each if type(each) is int else plain_keys(each) for each in keys]
    return keys


def as_numbers(keys: Iterable[Any]) -> Tensor:
    """Return a number for each sample in some keys or batches of them."""
    numbers = []
    for each in plain_keys(list(keys)):
        batch = each if isinstance(each, list) else [each]
        for sample in batch:
            numbers.append(sample if isinstance(sample, int) else zlib.crc32(repr(sample).encode()))
    return torch.tensor(numbers, dtype=torch.int64, device="cpu")


class Draws:
    """The orders that a sampler of the script's gives with chosen random numbers. The global generators stay as they are.

    Args:
        sampler: A sampler or batch sampler with a length.
        seed: Equal on the machines that divide the order.
        epoch: The first epoch for which the sampler is used.
    """

    def __init__(self, sampler: Any, seed: int, epoch: int = 0) -> None:
        self.sampler = sampler
        self._seed = seed
        self._next_epoch = epoch
        self._shared: tuple[int, list[Any]] = (-1, [])

    def preview(self) -> list[Any]:
        """Return an order from a copy of the sampler, which may count its passes."""
        return list(_drawn(_deep_twin(self.sampler), self._seed))

    def shared(self, epoch: int) -> list[Any]:
        """Return the order of an epoch that all machines draw."""
        if self._shared[0] != epoch:
            self._catch_up(epoch)
            self._shared = epoch, list(self.own(epoch))
        return self._shared[1]

    def own(self, epoch: int, *numbers: int) -> Iterator[Any]:
        """Yield an order as it is drawn. If all ``numbers`` are zero, it is the shared one."""
        self._next_epoch = epoch + 1
        if not any(numbers):
            numbers = ()
        return _drawn(self.sampler, key(self._seed, epoch, *numbers))

    def _catch_up(self, epoch: int) -> None:
        """Draw the orders of missed epochs, for a sampler that counts its passes or has a generator of its own."""
        before = None
        for _ in range(self._next_epoch, epoch):
            order = plain_keys(list(_drawn(self.sampler, self._seed)))
            if order == before:  # it keeps no state
                return
            before = order


def _drawn(sampler: Any, seed: int) -> Iterator[Any]:
    """Yield one pass. Batches are drawn one by one, since a batch sampler may follow the training."""
    stream = RandomStream()
    stream.seed(seed)
    with _seeded_generators(sampler, seed):
        with stream.active():
            order = islice(sampler, len(sampler))
        count = 1
        while True:
            with stream.active():
                drawn = list(islice(order, count))
            if not drawn:
                return
            yield from drawn
            if isinstance(drawn[0], int):
                count = _KEYS_AT_ONCE


@contextmanager
def _seeded_generators(sampler: Any, seed: int) -> Iterator[None]:
    """Within the block, the generators of a sampler follow a seed, and not the number of passes that this machine has made."""
    with ExitStack() as restore:
        for part in _chain(sampler):
            generator = getattr(part, "generator", None)
            if isinstance(generator, torch.Generator) and generator is not torch.default_generator:
                restore.callback(generator.set_state, generator.get_state())
                generator.manual_seed(seed)
        yield


def _inner(sampler: Any) -> dict[str, Any]:
    """Return the samplers that a sampler draws from, by attribute."""
    attributes = getattr(sampler, "__dict__", {})
    names = [name for name in ("sampler", "batch_sampler", "_sampler") if name in attributes]
    if _private.wrapped_sampler(sampler) is not None:
        names.append("dataset")
    return {name: attributes[name] for name in names}


def _chain(sampler: Any) -> Iterator[Any]:
    yield sampler
    for inner in _inner(sampler).values():
        yield from _chain(inner)


def _deep_twin(sampler: Any) -> Any:
    if not hasattr(sampler, "__dict__") or isinstance(sampler, list | Tensor):
        return sampler
    return twin_of(sampler, **{name: _deep_twin(inner) for name, inner in _inner(sampler).items()})


def places_of(count: int, share: tuple[float, float] | None, number: int) -> list[int]:
    """Return the places in an order as a machine reads them: its share from the start, and then the rest from the end.

    Shares are spread over the whole order, so that a curriculum keeps its course. A machine that is faster than expected goes on
    with the places that the others reach last.
    """
    if share is None:
        share = (0.0, float(number == 0))
    by_fraction = (torch.arange(count, dtype=torch.float64, device="cpu") * _GOLDEN).frac().argsort()
    is_own = torch.zeros(count, dtype=torch.bool, device="cpu")
    is_own[by_fraction[round(share[0] * count) : round(share[1] * count)]] = True
    places = torch.arange(count, device="cpu")
    return torch.cat([places[is_own], places[~is_own].flip(0)]).tolist()


class SharedOrder:
    """Stands for a sampler or a batch sampler, and yields this machine's share first. Other attributes are the sampler's.

    Args:
        draws: The orders of the sampler.
        number: The number of the machine.
        epoch: Returns the present epoch.
    """

    __slots__ = ("_draws", "_epoch_now", "_number", "_order", "has_begun", "passes_before", "share_of_epoch")

    def __init__(self, draws: Draws, number: int, epoch: Callable[[], int]) -> None:
        self._draws = draws
        self._number = number
        self._epoch_now = epoch
        self._order: list[Any] | None = None
        self.share_of_epoch: tuple[float, float] | None = None
        self.passes_before = 0
        self.has_begun = False

    def __len__(self) -> int:
        return len(self._draws.sampler)

    def __iter__(self) -> Iterator[Any]:
        self.has_begun = True
        if self.share_of_epoch == WHOLE:
            self._order = None
            yield from self._draws.own(self._epoch_now(), self._number, self.passes_before)
            return
        order = self._draws.shared(self._epoch_now())
        self._order = [order[place] for place in places_of(len(order), self.share_of_epoch, self._number)]
        yield from self._order

    def samples_of_pass(self, count: int | None = None) -> Tensor:
        """Return numbers for the samples in the first keys or batches of the present pass."""
        order: Sequence[Any] = range(len(self)) if self._order is None else self._order
        return as_numbers(order[:count])

    def __getattr__(self, name: str) -> Any:
        if name in self.__slots__:  # not set yet, as during a copy
            raise AttributeError(name)
        return getattr(self._draws.sampler, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self.__slots__:
            object.__setattr__(self, name, value)
        else:
            setattr(self._draws.sampler, name, value)


class WrappedOrder(EpochSampler):
    """Stands for the wrapper in which Lightning shuffles the keys of a sampler, and divides them between the ranks.

    Args:
        wrapper: That wrapper.
        number: The number of the machine.
        draws: The orders of the sampler within it.
    """

    def __init__(self, wrapper: Any, number: int, draws: Draws) -> None:
        super().__init__(wrapper, number, len(draws.sampler))
        self.dataset = wrapper.dataset
        self._draws = draws
        self._keys: list[Any] = []

    @override
    def set_epoch(self, epoch: int) -> None:
        super().set_epoch(epoch)
        self._given.set_epoch(epoch)

    @override
    def __iter__(self) -> Iterator[Any]:
        if self.share_of_epoch == WHOLE:
            self._keys = list(self._draws.own(self.epoch, self._number, self.passes_before))
        else:
            self._keys = self._draws.shared(self.epoch)
        for place in super().__iter__():
            yield self._keys[place]

    @override
    def samples_of_pass(self, count: int | None = None) -> Tensor:
        return as_numbers(self._keys[place] for place in self.order[:count].tolist())
