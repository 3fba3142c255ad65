"""DiLoCoX's rank: one for all matrices, which follows the rank of the mean message."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt.compress.base import Compressor, Shape
from lightning_dopt.compress.budget import Budget
from lightning_dopt.compress.factors import Factors
from lightning_dopt.compress.lowrank import LowRank
from lightning_dopt.errors import RefusalError


class MeanRank(Budget):
    """One rank for all matrices: the mean of the ranks of the last ``window`` averaged messages.

    After each round the rank ``r'`` of the mean message is measured. Until there are ``window`` values the rank is that of
    ``codec``; from then on it is the rounded mean of the last ``window``. It may grow again, up to that of ``codec``.

    The paper does not define ``r'``. Here it is the number of singular values that keep ``share`` of a matrix's energy, at most
    the rank of ``codec``, averaged over the matrices. An all-reduce of 8 bytes makes sure that all ranks agree.

    Args:
        codec: the initial setting, with the largest rank.
        share: fraction of the energy that counts for the rank of a matrix, in (0, 1).
        window: number of rounds in the mean.

    Raises:
        ValueError: an argument out of range, or a codec that is not :class:`Factors` with a rank above 1.

    Source: Qi et al., "DiLoCoX", arXiv 2506.21263, algorithm 3.
    """

    def __init__(self, codec: Factors, share: float = 0.9, window: int = 5) -> None:
        if not isinstance(codec, Factors) or codec.lowrank.rank == 1:
            raise RefusalError(f"MeanRank(codec={codec!r}): must be Factors(LowRank(rank), ...) with a rank above 1")
        self.factors = codec
        super().__init__(codec, None, 1)
        self.share = check_float("MeanRank", "share", share, 0.0, 1.0, open_low=True, open_high=True)
        self.window = check_int("MeanRank", "window", window, 1)

    @property
    def options(self) -> list[Compressor]:
        """``codec`` with each rank from 1 to its own."""
        codec, arguments = self.factors, self.factors.lowrank.arguments()
        ranks = range(1, codec.lowrank.rank + 1)
        return [Factors(LowRank(**arguments | {"rank": rank}), codec.codec, codec.iterations) for rank in ranks]

    def first(self, sizes: Tensor, share: float) -> list[int]:
        """``codec`` for all tensors."""
        return [sizes.shape[1] - 1] * len(sizes)

    def choose(self, sizes: Tensor, squared: Tensor, share: float) -> list[int] | None:
        """Choose nothing by errors: the choice follows from :meth:`ranks`."""
        return None

    def ranks(self, mean: Tensor, shapes: Sequence[Shape]) -> Tensor:
        """Return the sum of the ranks of the matrices in a flat message, and their number. Matrices of zeros do not count."""
        total = torch.zeros(2, device=mean.device)
        parts = torch.split(mean.nan_to_num(0.0, 0.0, 0.0), [torch.Size(shape).numel() for shape in shapes])
        for part, shape in zip(parts, shapes, strict=True):
            # Rank 1, because the initial rank may be too large to factorize a matrix that a later one does.
            matrix = LowRank(**self.factors.lowrank.arguments() | {"rank": 1}).factors(shape)
            if matrix is not None:
                energy = torch.linalg.svdvals(part.view(matrix[:2]).float()).square().cumsum(0)
                rank = ((energy < self.share * energy[-1]).sum() + 1).clamp(max=self.factors.lowrank.rank)
                total += torch.stack([rank, torch.ones_like(rank)]) * (energy[-1] > 0)
        return total
