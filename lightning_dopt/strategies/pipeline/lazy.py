"""Lazy sampling under a Trainer: each batch is repeated a random number of times, in epochs of equal length."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import accumulate, count
from typing import Any

import torch

from lightning_dopt._utils.random import key
from lightning_dopt.lightning import sized_len
from lightning_dopt.strategies.pipeline.runtime.lazy import LazyClock

_SALT = 0x0DEA


class LazyBatches:
    """A loader that repeats each batch of another loader several times in a row.

    The numbers of repetitions are drawn as by :class:`~lightning_dopt.strategies.pipeline.runtime.LazyClock`, once for all batches
    of an epoch, and permuted for each epoch. So every epoch has the same number of steps, which Lightning needs, and repetitions
    still have a geometric distribution. For a loader without a length, each step is drawn separately. Everything depends on seed,
    epoch and step only, so there is no state to save.

    All other attributes, and ``isinstance``, are those of the wrapped loader.

    Args:
        loader: The loader of batches.
        probability: Probability of a new batch, in (0, 1].
        seed: Seed of the draws, the same on all ranks.
        epoch: Returns the number of the epoch that starts.
    """

    def __init__(self, loader: Any, probability: float, seed: int, epoch: Callable[[], int]) -> None:
        self._loader, self._probability, self._seed, self._epoch = loader, probability, seed, epoch
        self._starts: tuple[int, frozenset[int], int] | None = None

    def fresh(self, epoch: int, step: int) -> bool:
        """Whether a step, counted within its epoch, has a new batch."""
        if step == 0:
            return True
        if sized_len(self._loader) is None:
            return LazyClock(self._probability, key(self._seed, _SALT, epoch)).fresh(step)
        return step in self._plan(epoch)[1]

    def __len__(self) -> int:
        return self._plan(0)[2]  # the same in every epoch

    def __iter__(self) -> Iterator[Any]:
        source, epoch = iter(self._loader), self._epoch()
        batch: Any = None
        for step in count() if sized_len(self._loader) is None else range(len(self)):
            if self.fresh(epoch, step):
                try:
                    batch = next(source)
                except StopIteration:
                    return
            yield batch

    def _plan(self, epoch: int) -> tuple[int, frozenset[int], int]:
        """The epoch, its steps with a new batch, and its number of steps."""
        if self._starts is None or self._starts[0] != epoch:
            runs = self._runs(len(self._loader))
            generator = torch.Generator().manual_seed(key(self._seed, _SALT, epoch) % 2**63)
            order = torch.randperm(len(runs), generator=generator).tolist() if epoch else range(len(runs))
            *starts, end = accumulate((runs[k] for k in order), initial=0)
            self._starts = epoch, frozenset(starts), end
        return self._starts

    def _runs(self, batches: int) -> list[int]:
        """The number of steps of each batch."""
        clock, step = LazyClock(self._probability, self._seed), 0
        runs: list[int] = []
        while len(runs) < batches:
            first, step = step, step + 1
            while not clock.fresh(step):
                step += 1
            runs.append(step - first)
        return runs

    def __getattr__(self, name: str) -> Any:
        if name in ("_loader", "_probability", "_seed", "_epoch", "_starts"):  # not set yet
            raise AttributeError(name)
        return getattr(self._loader, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._loader)
