"""Poisson sampling, which the accountants of differential privacy assume."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.random import key
from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt.errors import RefusalError

_TAIL = 1e-15


class PoissonSampler(PartitionSampler):
    """Draws each sample into each batch independently, with probability :attr:`rate`.

    The number of drawn samples varies, but batches keep the length of the loader: their first :meth:`drawn` samples are drawn, the
    others are random and fill them up. :class:`~lightning_dopt.callbacks.DifferentialPrivacy` uses only the drawn ones. The rate
    is the largest one with which a batch is too short with probability 1e-15: on average about 150 of 256 or 790 of 1024 samples.

    Args:
        indices: this rank's samples, shape (n,), which no other rank uses.
        batch_size: samples in a batch, as in the loader, fewer than ``n``.
        seed: of the draws; ``None`` draws from a new secret of this process in every pass, and in a private run so does the
            default. Who knows another seed knows the batches, so ``DifferentialPrivacy`` counts each as a step on all samples.
        length: samples per epoch, rounded up to whole batches; ``None`` is the size of the part.

    Raises:
        ValueError: an argument out of range.
        ImportError: scipy is not installed.

    Source: Chua et al., "Scalable DP-SGD: shuffling vs. Poisson subsampling", arXiv 2411.04205 (batches of fixed length).
    """

    def __init__(
        self, indices: Tensor | Sequence[int], batch_size: int, seed: int | None = 0, length: int | None = None
    ) -> None:
        super().__init__(indices, 0 if seed is None else seed, length=length)
        self.seeded = bool(seed)
        """Whether a seed was chosen for the draws, which a private run then keeps."""
        self.secret = seed is None
        """Whether no other process can repeat the draws."""
        self._secret = secrets.randbits(128)
        size = len(self.indices)
        self.batch_size = check_int("PoissonSampler", "batch_size", batch_size, 1)
        if batch_size >= size:
            raise RefusalError(f"PoissonSampler(batch_size={batch_size}): must be below the number of samples, {size}")
        self.num_samples = self.total_size = self.length = -(-self.length // batch_size) * batch_size
        self.rate = _rate(size, batch_size)
        """Probability with which a sample is in a batch."""

    def hide(self, seed: int | None = None) -> None:
        """Draw from a secret from now on or, to repeat an experiment, from ``seed``; unless a seed was chosen."""
        if not self.seeded:
            self.secret = seed is None
            self.seed = self.seed if seed is None else seed

    def __iter__(self) -> Iterator[int]:
        # New in each pass: ranks that were forked, a second fit and a repeated epoch must not draw the same batches.
        self._secret = secrets.randbits(128)
        generator = np.random.Generator(np.random.Philox(secrets.randbits(128)))  # torch's keeps 32 bits of a seed
        for batch in range(self.length // self.batch_size):
            if self.secret:
                # The first k of a random order, with a binomial k, are distributed as independent draws.
                places = torch.from_numpy(generator.choice(len(self.indices), self.batch_size, replace=False))
            else:
                places = self._draw(batch)[1]
            yield from self.indices[places].tolist()

    def drawn(self, batch: int) -> int:
        """Number of drawn samples in a batch of this pass."""
        if not self.secret:
            return int((self._draw(batch)[0] < self.rate).sum())
        generator = np.random.Generator(np.random.Philox([self._secret, batch]))
        return min(self.batch_size, int(generator.binomial(len(self.indices), self.rate)))

    def _draw(self, batch: int) -> tuple[Tensor, Tensor]:
        """The smallest of one seeded uniform number for each sample, and their positions. Those below the rate are drawn."""
        generator = torch.Generator().manual_seed(key(self.seed, self.epoch, batch))
        numbers = torch.rand(len(self.indices), generator=generator, dtype=torch.float64)
        smallest = numbers.topk(self.batch_size, largest=False)
        return smallest.values, smallest.indices


def _rate(samples: int, batch_size: int) -> float:
    """The probability ``q`` with ``P(Binomial(samples, q) > batch_size) = 1e-15``, by the inverse of the beta distribution."""
    from scipy.special import betaincinv

    return float(betaincinv(batch_size + 1, samples - batch_size, _TAIL))
