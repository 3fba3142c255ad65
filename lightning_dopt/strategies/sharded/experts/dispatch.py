"""Send tokens to the ranks with their experts and the results back, in chunks that overlap."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import World
from lightning_dopt.compress.base import Compressor

from .transfer import Transfer

LABEL = "experts"
Experts = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Takes tokens, their chosen experts and the weights of these choices; returns the weighted sums of the experts' outputs."""


@dataclass(frozen=True)
class Dispatch:
    """All experts of a layer, of which each rank holds some. A token travels once to each rank with any of its choices.

    Attributes:
        world: The ranks.
        own: This rank's experts, numbered from 0.
        per_rank: Rank ``r`` has the experts from ``r * per_rank`` on.
        chunks: Parts of the tokens. While the experts compute one, others travel.
        codec: Compresses tokens, results and their gradients; ``None`` sends them unchanged.
        seed: Seed of the codec, equal on all ranks.
        label: In the ledger.
    """

    world: World
    own: Experts
    per_rank: int
    chunks: int = 1
    codec: Compressor | None = None
    seed: int = 0
    label: str = LABEL

    def __call__(self, tokens: Tensor, choices: Tensor, weights: Tensor) -> Tensor:
        """See :data:`Experts`. Collective, and so is its backward pass; a rank may have no tokens."""
        ranks = torch.arange(self.world.size, device=tokens.device)
        wanted = (choices // self.per_rank == ranks[:, None, None]).any(-1)
        sent, received = self._counts(wanted.sum(1))
        by_rank = [rows.tensor_split(self.chunks) for rows in torch.split(wanted.nonzero()[:, 1], sent)]
        leaving = []
        for chunk in range(self.chunks):
            rows = torch.cat([parts[chunk] for parts in by_rank])
            sizes = self._sizes(sent, chunk), self._sizes(received, chunk)
            transfer = Transfer(self.world, *sizes, f"{self.label}/tokens", self.codec, key(self.seed, chunk))
            message = (_take(matrix, rows) for matrix in (tokens, choices.int(), weights))
            leaving.append((rows, transfer.back(f"{self.label}/results"), transfer.start(*message)))
        # All chunks have started by now, so later ones travel while the first is computed.
        returning = [(rows, back.start(self._compute(*wait()))) for rows, back, wait in leaving]
        total = torch.zeros_like(tokens, dtype=torch.promote_types(tokens.dtype, torch.float32))
        for rows, wait in returning:
            _add(total, rows, wait()[0])
        return total.to(tokens.dtype)

    def _counts(self, sent: Tensor) -> tuple[list[int], list[int]]:
        """Return the numbers of tokens that this rank sends to each rank, and receives from it."""
        table = sent.new_zeros(self.world.size, self.world.size, dtype=torch.int32)
        table[self.world.rank] = sent  # all other rows are 0, so the maximum gathers them
        rows: list[list[int]] = self.world.all_reduce_max(table, self.label).wait().tolist()
        return rows[self.world.rank], [row[self.world.rank] for row in rows]

    def _sizes(self, counts: list[int], chunk: int) -> list[int]:
        return [count // self.chunks + (chunk < count % self.chunks) for count in counts]

    def _compute(self, tokens: Tensor, choices: Tensor, weights: Tensor) -> Tensor:
        """Return this rank's part of each token's sum."""
        return own_part(self.own, self.per_rank, tokens, choices.long() - self.world.rank * self.per_rank, weights)


def own_part(experts: Experts, count: int, tokens: Tensor, choices: Tensor, weights: Tensor) -> Tensor:
    """Return the terms of each token's sum for the choices from 0 to ``count - 1``, which ``experts`` computes one by one."""
    if not len(tokens):
        # One token of weight 0 keeps this rank in the backward pass, and gives its experts gradients of 0 instead of none.
        tokens, weights = (torch.cat([x, x.new_zeros(1, x.shape[1])]) for x in (tokens, weights[:, :1]))
        return experts(tokens, choices.new_zeros(1, 1), weights)[:0].to(tokens.dtype)
    pairs = ((choices >= 0) & (choices < count)).flatten().nonzero()[:, 0]
    rows = pairs // choices.shape[1]
    chosen, weight = (x.reshape(-1, 1).index_select(0, pairs) for x in (choices, weights))
    outputs = experts(_take(tokens, rows), chosen, weight)
    total = torch.zeros_like(tokens, dtype=torch.promote_types(tokens.dtype, torch.float32))
    return _add(total, rows, outputs).to(tokens.dtype)


# Rows repeat in both functions. index_add_, which is also the backward pass of index_select, then has no fixed order on CUDA;
# index_put_, that of indexing, has none on the CPU.
def _take(matrix: Tensor, rows: Tensor) -> Tensor:
    return matrix.index_select(0, rows) if matrix.is_cpu else matrix[rows]


def _add(total: Tensor, rows: Tensor, terms: Tensor) -> Tensor:
    terms = terms.to(total.dtype)
    return total.index_add_(0, rows, terms) if total.is_cpu else total.index_put_((rows,), terms, accumulate=True)
