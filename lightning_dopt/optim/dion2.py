"""Dion2: orthonormalized steps of a part of the rows of each matrix, also of matrices that are sharded."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal, get_args

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_choice, check_float
from lightning_dopt._utils.products import matmul
from lightning_dopt._utils.tensors import local
from lightning_dopt.comm.ledger import Ledger, all_gather_bytes
from lightning_dopt.errors import RefusalError
from lightning_dopt.optim.per_tensor import loss_of

Scale = Literal["adamw", "spectral"]

_POLAR_EXPRESS = (
    (8.156555, -22.483293, 15.878770),
    (4.042930, -2.808917, 0.500018),
    (3.891668, -2.772484, 0.506064),
    (3.285754, -2.368129, 0.464490),
    (2.346541, -1.709783, 0.423236),
)
"""Coefficients of ``X``, ``XX'X`` and ``XX'XX'X`` in the five iterations of the Polar Express, arXiv 2505.16932."""


class Dion2(Optimizer):
    """Muon that orthonormalizes only the largest rows of each momentum matrix, also of matrices sharded by FSDP2.

    A step adds the gradient to the momentum ``M``, orthonormalizes the ``ceil(fraction * rows)`` rows of ``M`` with the largest L1
    norms, and moves these rows of the weights. In ``M`` they are then multiplied by ``momentum``; the others stay for later steps.
    With ``fraction=1`` this is Muon without Nesterov momentum.

    Ranks that share a matrix select the rows that a single rank would. One rank gets them, orthonormalizes them and returns them;
    for other matrices it is another rank.

    Embeddings, the output layer and vectors need another optimizer, see :class:`~lightning_dopt.optim.Combined`. Kernels of
    convolutions are matrices with one row per output channel.

    On CPUs without bfloat16, ``dtype=torch.float32`` is faster and doubles the bytes. ``comm/bytes/momentum`` counts its
    messages. With unsharded matrices it sends nothing.

    Args:
        params: Parameters with at least two dimensions, or parameter groups of them.
        lr: Learning rate.
        fraction: Fraction of the rows that a step changes, in (0, 1].
        momentum: Factor of the rows of ``M`` that were used, in [0, 1).
        weight_decay: Decoupled weight decay, of all rows.
        scale: ``"adamw"`` multiplies steps by ``0.2 sqrt(max(rows, columns))``, for learning rates of AdamW. ``"spectral"``
            multiplies them by ``sqrt(rows / columns)``, as published, for learning rates near 0.01.
        dtype: Type in which rows are sent and orthonormalized.

    Raises:
        ValueError: an option out of range, a vector, or a matrix that is not sharded by rows only.

    Source: Ahn, Amsel, Langford, "Dion2: A Simple Method to Shrink Matrix in Muon", arXiv 2512.16928; ``"adamw"``: Liu et al.,
    "Muon is Scalable for LLM Training", arXiv 2502.16982. Selecting over all shards is our addition.
    """

    def __init__(
        self,
        params: Iterable[Tensor] | Iterable[dict[str, Any]],
        lr: float = 1e-3,
        fraction: float = 0.25,
        momentum: float = 0.95,
        weight_decay: float = 0.01,
        scale: Scale = "adamw",
        dtype: torch.dtype = torch.bfloat16,
    ) -> None:
        check_float("Dion2", "lr", lr, 0.0)
        check_float("Dion2", "fraction", fraction, 0.0, 1.0, open_low=True)
        check_float("Dion2", "momentum", momentum, 0.0, 1.0, open_high=True)
        check_float("Dion2", "weight_decay", weight_decay, 0.0)
        check_choice("Dion2", "scale", scale, get_args(Scale))
        self.dtype = dtype
        self.ledger = Ledger()
        """Counts the bytes that this rank sends."""
        options = {"lr": lr, "fraction": fraction, "momentum": momentum, "weight_decay": weight_decay, "scale": scale}
        super().__init__(params, options)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters; refuses those that are no matrices or not sharded by rows."""
        super().add_param_group(param_group)
        for p in self.param_groups[-1]["params"]:
            if p.dim() < 2:
                raise RefusalError(
                    f"Dion2(params): must be matrices, not a tensor of shape {tuple(p.shape)}; use AdamW for it"
                )
            _ranks(p)

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step; a ``closure`` is called first, with gradients enabled. Collective if matrices are sharded."""
        loss = loss_of(closure)
        by_ranks: dict[dist.ProcessGroup | None, list[_Matrix]] = defaultdict(list)
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    by_ranks[_ranks(p)].append(self._accumulate(p, p.grad, group))
        for ranks, matrices in by_ranks.items():
            if ranks is None or ranks.size() == 1:
                self._update(matrices)
            else:
                self._update_shards(matrices, ranks)
        return loss

    def _accumulate(self, p: Tensor, grad: Tensor, group: dict[str, Any]) -> _Matrix:
        """Add the gradient to the momentum."""
        state = self.state[p]
        if not state:
            state["momentum"] = torch.zeros_like(p)
        momentum = local(state["momentum"]).add_(local(grad))
        return _Matrix(local(p), momentum, p.shape[0], p.numel() // p.shape[0], group)

    def _update(self, matrices: list[_Matrix]) -> None:
        """Update whole matrices."""
        for matrix in matrices:
            index = _largest(matrix.norms(), matrix.count)
            matrix.apply(index, orthonormalize(matrix.take(index).to(self.dtype)))

    def _update_shards(self, matrices: list[_Matrix], ranks: dist.ProcessGroup) -> None:
        """Update matrices with shards of ``ceil(rows / n)`` consecutive rows; the last ranks may have fewer or none."""
        size, rank = ranks.size(), ranks.rank()
        lengths = [-(-matrix.rows // size) for matrix in matrices]
        norms = self._gather([matrix.norms() for matrix in matrices], lengths, ranks)
        chosen = [_largest(row_norms, matrix.count) for row_norms, matrix in zip(norms, matrices, strict=True)]
        owners = torch.arange(size, device=chosen[0].device)[:, None]
        counts = torch.stack(
            [(index // length == owners).sum(1) for index, length in zip(chosen, lengths, strict=True)]
        ).tolist()  # the lengths of messages: the only numbers that the host waits for
        own = [
            torch.split(index, count)[rank] - rank * length
            for index, count, length in zip(chosen, counts, lengths, strict=True)
        ]
        rows = [matrix.take(index).to(self.dtype) for matrix, index in zip(matrices, own, strict=True)]
        for matrix, index, direction in zip(matrices, own, self._exchange(rows, counts, ranks), strict=True):
            matrix.apply(index, direction)

    def _gather(self, norms: list[Tensor], lengths: list[int], ranks: dist.ProcessGroup) -> list[Tensor]:
        """Return for each matrix the norms of the rows of all ranks, and -1 for rows that the last ranks lack."""
        message = torch.full((sum(lengths),), -1.0, device=norms[0].device)
        for part, known in zip(torch.split(message, lengths), norms, strict=True):
            part[: known.numel()] = known
        gathered = message.new_empty(ranks.size(), message.numel())
        dist.all_gather(list(gathered), message, group=ranks)
        self.ledger.sent("momentum", all_gather_bytes(message.nbytes, ranks.size()))
        return [part.flatten() for part in torch.split(gathered, lengths, dim=1)]

    def _exchange(self, rows: list[Tensor], counts: list[list[int]], ranks: dist.ProcessGroup) -> list[Tensor]:
        """Have each matrix orthonormalized by one rank.

        Args:
            rows: The selected rows of each matrix that this rank has.
            counts: For each matrix the number of selected rows of each rank.
            ranks: The ranks that share the matrices.

        Returns:
            The orthonormalized rows in place of ``rows``.
        """
        size, rank = ranks.size(), ranks.rank()
        columns = [part.shape[1] for part in rows]
        totals = [sum(count) for count in counts]
        costs = [total * width * min(total, width) for total, width in zip(totals, columns, strict=True)]
        workers = _distribute(costs, size)
        order = sorted(range(len(rows)), key=workers.__getitem__)
        mine = [j for j in order if workers[j] == rank]
        sent = [sum(rows[j].numel() for j in order if workers[j] == to) for to in range(size)]
        sizes = [[counts[j][origin] * columns[j] for j in mine] for origin in range(size)]
        received = [sum(lengths) for lengths in sizes]

        message = torch.cat([rows[j].flatten() for j in order])
        arrived = self._all_to_all(message, sent, received, ranks)
        parts = torch.split(arrived, [n for lengths in sizes for n in lengths])
        results = []
        for place, j in enumerate(mine):
            selected = torch.cat(parts[place :: len(mine)]).view(-1, columns[j])
            results.append(torch.split(orthonormalize(selected), counts[j]))
        answers = [result[origin].flatten() for origin in range(size) for result in results]
        message = self._all_to_all(torch.cat([message[:0], *answers]), received, sent, ranks)
        directions = dict(zip(order, torch.split(message, [rows[j].numel() for j in order]), strict=True))
        return [directions[j].view_as(part) for j, part in enumerate(rows)]

    def _all_to_all(self, message: Tensor, sent: list[int], received: list[int], ranks: dist.ProcessGroup) -> Tensor:
        """Send the next ``sent[i]`` elements of a vector to rank ``i``, and return ``received[i]`` from each rank in a vector."""
        size, rank = message.itemsize, ranks.rank()
        arrived = message.new_empty(sum(received))
        dist.all_to_all_single(
            arrived.view(torch.uint8),  # gloo does not know bfloat16
            message.view(torch.uint8),
            [size * n for n in received],
            [size * n for n in sent],
            group=ranks,
        )
        self.ledger.sent("momentum", size * (sum(sent) - sent[rank]))
        return arrived


@dataclass
class _Matrix:
    """The rows of a matrix that this rank has."""

    weights: Tensor
    momentum: Tensor
    rows: int
    """Number of rows of the whole matrix."""
    columns: int
    options: dict[str, Any]

    @property
    def count(self) -> int:
        """Number of rows that a step changes, over all ranks."""
        return math.ceil(self.options["fraction"] * self.rows)

    def norms(self) -> Tensor:
        """Return the L1 norm of each row of the momentum."""
        return self.momentum.reshape(-1, self.columns).norm(1, dim=1, dtype=torch.float32)

    def take(self, index: Tensor) -> Tensor:
        """Return rows of the momentum, which decays there."""
        rows = self.momentum[index]
        self.momentum.index_copy_(0, index, rows * self.options["momentum"])
        return rows.reshape(-1, self.columns)

    def apply(self, index: Tensor, direction: Tensor) -> None:
        """Decay all weights, and step these rows along ``direction``."""
        lr = self.options["lr"]
        if self.options["scale"] == "adamw":
            scale = 0.2 * math.sqrt(max(self.rows, self.columns))
        else:
            scale = math.sqrt(self.rows / self.columns)
        self.weights.mul_(1 - lr * self.options["weight_decay"])
        step = direction.to(self.weights.dtype).reshape(-1, *self.weights.shape[1:])
        self.weights.index_add_(0, index, step * (-lr * scale))


def orthonormalize(matrix: Tensor) -> Tensor:
    """Return nearly ``U V'`` for ``matrix = U S V'``, by five iterations of the Polar Express; zeros stay zeros.

    Singular values above a thousandth of the Frobenius norm end between 0.85 and 1.15, the accuracy that Muon needs.
    """
    if matrix.shape[0] > matrix.shape[1]:
        return orthonormalize(matrix.mT).mT
    x = matrix / (1.02 * matrix.norm()).clamp(min=torch.finfo(matrix.dtype).tiny)
    for a, b, c in _POLAR_EXPRESS:
        gram = matmul(x, x.mT)
        x = a * x + matmul(b * gram + matmul(c * gram, gram), x)
    return x


def _ranks(p: Tensor) -> dist.ProcessGroup | None:
    """Return the ranks that share the rows of ``p``, or ``None`` if this rank has all of them."""
    placements = getattr(p, "placements", ())  # of a DTensor
    cut = [dim for dim, placement in enumerate(placements) if not placement.is_replicate()]
    if not cut:
        return None
    if len(cut) > 1 or not placements[cut[0]].is_shard(0):
        raise RefusalError(
            f"Dion2(params): placements {placements} are not supported; shard rows only, as fully_shard does"
        )
    ranks: dist.ProcessGroup = p.device_mesh.get_group(cut[0])  # type: ignore[attr-defined]
    return ranks


def _largest(norms: Tensor, count: int) -> Tensor:
    """Return the numbers of the ``count`` rows with the largest norms, in ascending order; of equal rows the first."""
    return norms.sort(descending=True, stable=True).indices[:count].sort().values


def _distribute(costs: list[int], size: int) -> list[int]:
    """Return a rank for each task, so that all have about the same work."""
    work, chosen = [0] * size, [0] * len(costs)
    for task in sorted(range(len(costs)), key=lambda task: -costs[task]):
        chosen[task] = work.index(min(work))
        work[chosen[task]] += costs[task]
    return chosen
