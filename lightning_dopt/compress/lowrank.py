"""PowerSGD: send matrices as two thin factors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt._utils.products import matmul
from lightning_dopt.compress._held import Held
from lightning_dopt.compress._householder import orthonormal_each
from lightning_dopt.compress._thin import add_products, times, transposed_times
from lightning_dopt.compress._wire import as_bytes, check_length, section
from lightning_dopt.compress.base import Compressor, ManyRounds, Room, Rounds, Shape, join, numel, split
from lightning_dopt.compress.rounded_sum import ROW_BYTES, blocks_of, join_stacks, split_stacks
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import add_each, copy_each

_EXTRA, _ITERATIONS = 8, 4  # additional columns, and iterations, to measure the error of a rank

_NOT_THE_CALLBACK = "this is the codec of PowerSGD; the callback is lightning_dopt.callbacks.LowRank"


class LowRank(Compressor):
    """PowerSGD: a matrix ``M`` (a x b) is sent as ``P`` (a x r, orthonormal columns) and ``Q = M^T P`` (b x r).

    The receiver gets ``P Q^T = P P^T M``, an orthogonal projection, so the error is never longer than ``M``. A
    tensor of two or more dimensions is treated as the matrix ``(shape[0], rest)`` and takes ``4 r (a + b)`` bytes with
    ``r = min(rank, a, b)``. Vectors, and matrices with ``(a + b) r min_ratio >= a b``, are sent whole in ``4 d`` bytes.

    *One message* (:meth:`encode`): ``P`` spans ``M Q0`` with a Gaussian ``Q0`` drawn from the seed.

    *Sums* (:meth:`rounds`, :meth:`rounds_many`): ``sum P_i`` and then ``sum Q_i`` over the ranks give the mean of the
    projections onto one common subspace. ``Q0`` is the mean ``Q`` of the previous call (warm start): a power iteration that
    follows the leading subspace of the mean. ``own`` is the rank's own projection ``P P^T M_i``, not the mean, so that an error
    memory subtracts an orthogonal projection of its own input. With the mean instead, the residuals would perform a random walk
    on heterogeneous data.

    Source: Vogels, Karimireddy, Jaggi, "PowerSGD", NeurIPS 2019, algorithm 1; with the rank's own residual instead of its line 14.

    Args:
        rank: ``r``, at least 1.
        min_ratio: smallest worthwhile compression; a matrix is sent whole unless ``(a + b) r min_ratio < a b``.
        unit: in sums, let receivers get ``P Q^T`` with columns of ``Q`` of length 1: orthonormal up to the angles between them
            (Dion). ``own`` stays the projection.
        transpose: in sums, factor ``M^T`` if ``a < b``, so that the orthonormal factor is the longer one. The bytes are the same.
        bits: with 4, all sums travel in four bits, and error feedback also keeps their rounding errors. That needs a mean of
            gradients over all ranks, as in ``compressed_ddp``.

    Raises:
        ValueError: ``rank`` below 1 or ``min_ratio`` not positive.
    """

    linear = True
    sums_per_message = 2
    layerwise = True
    bits = 32

    def __init__(
        self,
        rank: int,
        min_ratio: float = 2.0,
        unit: bool = False,
        *,
        transpose: bool = False,
        bits: Literal[4, 32] = 32,
    ) -> None:
        if isinstance(min_ratio, str) or (isinstance(rank, float) and rank < 1):
            raise RefusalError(f"LowRank(rank={rank!r}, ...): {_NOT_THE_CALLBACK}")
        self.rank = check_int("LowRank", "rank", rank, 1)
        self.min_ratio = check_float("LowRank", "min_ratio", min_ratio, 0.0, open_low=True)
        self.unit = check_flag("LowRank", "unit", unit)
        self.transpose = check_flag("LowRank", "transpose", transpose)
        if bits not in (4, 32) or (bits == 4 and unit):
            raise RefusalError(f"LowRank(bits={bits!r}): must be 32, or 4 without unit=True")
        self.bits = bits

    @property
    def rounds_sums(self) -> bool:  # type: ignore[override]
        """See :class:`Compressor`."""
        return self.bits == 4

    def __getattr__(self, name: str) -> object:
        # A Trainer does not check its callbacks, and only fails to find their hooks.
        if name in ("setup", "state_key") or name.startswith("on_"):
            raise AttributeError(f"Trainer(callbacks=[{self!r}]): {_NOT_THE_CALLBACK}")
        return object.__getattribute__(self, name)

    def factors(self, shape: Shape) -> tuple[int, int, int] | None:
        """``(a, b, r)`` of a tensor that is sent as two factors, ``None`` if it is sent whole."""
        if len(shape) < 2 or not numel(shape):
            return None
        a, b = int(shape[0]), numel(shape[1:])
        r = min(self.rank, a, b)
        return (a, b, r) if (a + b) * r * self.min_ratio < a * b else None

    def payload_bytes(self, shape: Shape) -> int:
        """``4 r (a + b)``, or ``4 d`` for tensors that are sent whole; with ``bits=4``, 34 bytes for each 64 values."""
        matrix = self.factors(shape)
        if self.rounds_sums:
            counts = [matrix[2] * side for side in matrix[:2]] if matrix else [numel(shape)]
            return ROW_BYTES * sum(map(blocks_of, counts))
        return 4 * matrix[2] * (matrix[0] + matrix[1]) if matrix else 4 * numel(shape)

    def contraction(self, shape: Shape) -> float:
        """``r / min(a, b)`` in the mean over the seed, 1 for tensors that are sent whole; for :meth:`encode`, not for warm starts.

        With ``A`` the squared nonzero singular values of ``M`` (n of them) and ``H`` an orthonormal basis of an n x r
        Gaussian matrix, the energy sent is ``tr((H^T A H)^-1 H^T A^2 H)``. As ``H^T A^2 H >= (H^T A H)^2``, it is at
        least ``tr(H^T A H)``, the energy in a uniformly random subspace, whose mean is ``r / n`` of all.
        A warm start depends on ``M``: then it is only known that nothing expands.
        """
        matrix = self.factors(shape)
        return matrix[2] / min(matrix[0], matrix[1]) if matrix else 1.0

    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        """``P`` then ``Q``, row-major float32.

        Both are scaled by the square root of the largest element (``P`` is orthonormal up to that factor), which avoids overflow
        for any finite matrix.
        """
        if self.rounds_sums:
            raise only_for_sums(self)
        flat = x.detach().to(torch.float32).contiguous()  # products round differently in another layout
        matrix = self.factors(x.shape)
        if matrix is None:
            return as_bytes(flat)
        a, b, r = matrix
        m = flat.reshape(a, b)
        low, high = m.aminmax()
        largest = torch.maximum(-low, high).clamp_(min=torch.finfo(torch.float32).tiny)
        if 2.0**-32 <= float(largest) <= 2.0**32:  # no sum overflows float32, and no copy of the matrix is needed
            unit = torch.ones_like(largest)
        else:
            unit, m = largest, m / largest
        p = orthonormal(times([m], _gaussian(b, r, torch.Generator().manual_seed(seed), m)[None]))
        q = transposed_times([m], p)
        root = largest.sqrt()
        return as_bytes(torch.cat([p.mul(root).reshape(-1), q.mul(unit / root).reshape(-1)]))

    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """Add ``weight P Q^T``; needs no seed.

        Raises:
            ValueError: the length of the message does not fit the shape of ``out``.
        """
        check_length(self, payload, out.shape)
        matrix = self.factors(out.shape)
        target = out.detach()
        values = section(payload, 0, payload.numel() // 4, torch.float32)
        values = values.to(torch.promote_types(out.dtype, torch.float32))
        if matrix is None:
            target.add_(values.view(out.shape), alpha=weight)
            return
        a, b, r = matrix
        p, q = values[: a * r].view(1, a, r), values[a * r :].view(1, b, r)
        if target.is_contiguous() and target.dtype == values.dtype:
            add_products([target.view(a, b)], p, q, weight)
        else:
            product = values.new_empty(a, b)
            add_products([product], p, q, 1.0, clear=True)
            target.add_(product.view(out.shape), alpha=weight)

    def squared_error(self, x: Tensor, seed: int = 0, scale: float = 1.0) -> Tensor:
        """Error of the best approximation of this rank, to which warm starts converge (``scale`` is 1 for low rank).

        A few iterations with more columns than the rank find the leading subspace.
        """
        matrix = self.factors(x.shape)
        if matrix is None:
            return torch.zeros((), device=x.device)
        a, b, r = matrix
        m = x.detach().reshape(a, b)
        p, q = _leading(m, r, seed)
        u, s, v = torch.linalg.svd(q, full_matrices=False)
        best = matmul(matmul(p, v[:r].T), (u[:, :r] * s[:r]).T)
        return torch.sub(m, best, out=best).square_().sum()

    def rounds(self, x: Tensor, state: dict[str, Tensor], seed: int, size: int) -> Rounds:
        """Two sums (``P``, then ``Q``) for a matrix, one for other tensors; ``state["q"]`` (b x r) is the warm start."""
        owns, means = yield from self.rounds_many([self], [x], [state], seed, size)
        return owns[0], means[0]

    @classmethod
    def rounds_many(
        cls,
        codecs: Sequence[Compressor],
        xs: Sequence[Tensor],
        states: Sequence[dict[str, Tensor]],
        seed: int,
        size: int,
        room: Room | None = None,
    ) -> ManyRounds:
        """:meth:`rounds` for all tensors of a message in at most two sums; matrices of the same shape and rank are batched.

        The first sum holds all ``P`` and then all tensors that are sent whole, the second all ``Q`` (skipped if no tensor is sent
        as factors). All tensors have the same dtype, which is that of the sums and of the results (float32 for narrower ones).

        Args:
            codecs: a :class:`LowRank` for each tensor.
            xs: the tensors of this rank, which must not change until the end; modified only if they are in ``room``.
            states: a warm start for each tensor: ``state["q"]`` (b x r) of a matrix. The rank may change between calls: surplus
                columns are ignored, missing ones are drawn from the seed.
            seed: the same on all ranks.
            size: world size of the sums.
            room: output buffers; by default new tensors.

        Yields:
            A vector to be summed over the ranks.

        Returns:
            The contributions of this rank and the means of all contributions, in the order and shapes of ``xs``.
        """
        xs = [x.detach().to(torch.promote_types(x.dtype, torch.float32)) for x in xs]
        groups = _groups(codecs, xs, states, torch.Generator().manual_seed(seed), room.held if room else None)
        factored = {i for group in groups for i in group.members}
        whole = [i for i in range(len(xs)) if i not in factored]
        if any(codec.rounds_sums for codec in codecs):
            if room is None or room.factor != -1.0:
                raise only_for_sums(codecs[0])
            return (yield from _rounded_rounds(groups, whole, states, size, room))
        if room is None:
            room = Room(_empty_like(xs), _empty_like(xs))

        first = [group.times(group.q) for group in groups] + [xs[i] for i in whole]
        vector = join(first)
        room.put_each(whole, [xs[i] for i in whole])
        summed = yield vector
        sums = split(summed, first)
        if whole:
            of_factors = sum(total.numel() for total in sums[: len(groups)])
            copy_each([room.means[i] for i in whole], split(summed[of_factors:] / size, first[len(groups) :]))
        if not groups:
            return list(room.owns), list(room.means)

        for group, p, total in zip(groups, orthonormal_each(sums[: len(groups)]), sums, strict=False):
            group.q = group.transposed_times(p)
            group.p = _within_rows(p, total)
            group.add_products(room.owns, group.q, room.factor or 1.0, clear=room.factor is None)
        second = [group.q for group in groups]
        for group, mean in zip(groups, split((yield join(second)) / size, second), strict=True):
            group.q = mean
            group.add_products(room.means, _unit(group.q) if group.unit else group.q, 1.0, clear=True)
            for i, q in zip(group.members, group.q.unbind(), strict=True):
                states[i]["q"] = q
        return list(room.owns), list(room.means)


def only_for_sums(codec: object) -> RefusalError:
    """Return the error for any other use of ``LowRank(bits=4)``."""
    return RefusalError(
        f"{codec!r}: bits=4 needs CompressedDDPStrategy(LowRank(...)), with all ranks in each step; elsewhere use Factors"
    )


def _rounded_rounds(
    groups: Sequence[_Group], whole: Sequence[int], states: Sequence[dict[str, Tensor]], size: int, room: Room
) -> ManyRounds:
    """PowerSGD with rounded sums, on the residuals of error feedback.

    Rounding ``P`` only turns the subspace. What it takes from ``Q`` and from whole tensors stays in the residuals. Factors travel
    column by column, since their columns differ in size. The products that find them may use TF32. Its errors stay there too.
    """
    second = []
    if groups:
        for group, q in zip(groups, orthonormal_each([group.q for group in groups]), strict=True):
            group.q = q
        first = [group.times(group.q, rough=True).mT for group in groups]
        own = join_stacks(first)
        mean = (yield own) / size
        spans = [each.mT for each in split_stacks(mean, first)]
        shifts = split_stacks(mean - own, first)
        for group, shift, span, basis in zip(groups, shifts, spans, orthonormal_each(spans), strict=True):
            # Each rank takes the mean as its own part along Q, which keeps the sum of the residuals.
            # Otherwise they drift apart there, and the rounding errors grow with them.
            group.p = shift.mT
            group.add_products(room.owns, group.q, 1.0, clear=False)
            second.append(group.transposed_times(basis, rough=True).mT)
            group.p = _within_rows(basis, span)

    isolated = room.held.isolated if room.held else Tensor.detach
    second += [isolated(room.owns[i])[None] for i in whole]
    own = join_stacks(second)
    means = split_stacks((yield own) / size, second)
    taken = split_stacks(own.neg_(), second)
    for group, negated_q in zip(groups, taken, strict=False):
        group.add_products(room.owns, negated_q.mT, 1.0, clear=False)
    if whole:
        add_each([room.owns[i] for i in whole], [each[0] for each in taken[len(groups) :]])
    if room.held is not None:
        room.held.store()

    for group, mean_q in zip(groups, means, strict=False):
        group.add_products(room.means, mean_q.mT, 1.0, clear=True)
        for i, q in zip(group.members, mean_q.mT.clone(memory_format=torch.contiguous_format), strict=True):
            states[i]["q"] = q
    if whole:
        copy_each([room.means[i] for i in whole], [each[0] for each in means[len(groups) :]])
    return list(room.owns), list(room.means)


def singular_values(m: Tensor, most: int, seed: int = 0) -> Tensor:
    """The largest singular values of a matrix, at most ``most`` of them, in falling order.

    They are exact if the smaller side of the matrix has at most ``most + 8`` elements, otherwise estimated as in
    :meth:`LowRank.squared_error`.
    """
    return torch.linalg.svdvals(_leading(m, most, seed)[1])[:most]


def _leading(m: Tensor, r: int, seed: int) -> tuple[Tensor, Tensor]:
    """``P`` with orthonormal columns that span the ``r`` leading singular vectors of ``M`` and a few more, and ``M^T P``."""
    a, b = m.shape
    q = _gaussian(b, min(r + _EXTRA, a, b), torch.Generator().manual_seed(seed), m)
    for _ in range(_ITERATIONS):
        p = orthonormal(matmul(m, q))
        q = matmul(m.T, p)
    return p, q


class _Group:
    """Matrices of the same shape and rank during a sum: ``matrices``, ``p`` (count, a, r) and ``q`` (count, b, r).

    If they are ``transposed``, the factors are those of ``M^T``: ``a`` and ``b`` change places. No matrix is copied for that.
    """

    matrices: list[Tensor]
    p: Tensor
    q: Tensor

    def __init__(self, members: list[int], shape: tuple[int, int], unit: bool, transposed: bool) -> None:
        self.members, self.shape, self.unit, self.transposed = members, shape, unit, transposed

    def times(self, q: Tensor, rough: bool = False) -> Tensor:
        """Multiply the matrices that are factored by ``q``."""
        return (transposed_times if self.transposed else times)(self.matrices, q, rough)

    def transposed_times(self, p: Tensor, rough: bool = False) -> Tensor:
        """Multiply their transposes by ``p``."""
        return (times if self.transposed else transposed_times)(self.matrices, p, rough)

    def add_products(self, tensors: Sequence[Tensor], q: Tensor, factor: float, clear: bool) -> None:
        """Add ``factor p q^T`` to the tensors of this group among those of the message, in their own layout."""
        left, right = (q, self.p) if self.transposed else (self.p, q)
        add_products(self.of(tensors), left, right, factor, clear)

    def of(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Select the tensors of this group from those of the message, as matrices."""
        return [tensors[i].reshape(self.shape) for i in self.members]


class _HeldGroup(_Group):
    """Matrices of which this device multiplies only the rows that it holds. None of them is transposed."""

    def __init__(self, members: list[int], shape: tuple[int, int], held: Held) -> None:
        super().__init__(members, shape, unit=False, transposed=False)
        self.held = held

    def _runs(self) -> Iterator[tuple[slice, slice, list[Tensor]]]:
        for places, rows in self.held.runs(self.matrices):
            yield places, rows, [self.held.isolated(matrix[rows]) for matrix in self.matrices[places]]

    @override
    def times(self, q: Tensor, rough: bool = False) -> Tensor:
        product = q.new_zeros(len(q), self.shape[0], q.shape[2])
        for places, rows, parts in self._runs():
            product[places, rows] = times(parts, q[places], rough)
        return product

    @override
    def transposed_times(self, p: Tensor, rough: bool = False) -> Tensor:
        product = p.new_zeros(len(p), self.shape[1], p.shape[2])
        for places, rows, parts in self._runs():
            product[places] = transposed_times(parts, p[places, rows], rough)
        return product

    @override
    def add_products(self, tensors: Sequence[Tensor], q: Tensor, factor: float, clear: bool) -> None:
        """Write the means whole, since each device needs them. Add only to the rows that are held."""
        if clear:
            super().add_products(tensors, q, factor, clear)
            return
        for places, rows in self.held.runs(self.matrices):
            add_products([matrix[rows] for matrix in self.matrices[places]], self.p[places, rows], q[places], factor)


def _groups(
    codecs: Sequence[Compressor],
    xs: Sequence[Tensor],
    states: Sequence[dict[str, Tensor]],
    generator: torch.Generator,
    held: Held | None,
) -> list[_Group]:
    """Group the tensors that are sent as factors by shape and rank, each group with its initial ``Q``."""
    members: dict[tuple[int, int, int, bool, bool], list[int]] = {}
    for i, (codec, x) in enumerate(zip(codecs, xs, strict=True)):
        assert isinstance(codec, LowRank)
        matrix = codec.factors(x.shape)
        if matrix:
            transposed = codec.transpose and matrix[0] < matrix[1]
            members.setdefault((*matrix, codec.unit, transposed), []).append(i)
    groups = []
    for (a, b, r, unit, transposed), those in members.items():
        group = _Group(those, (a, b), unit, transposed) if held is None else _HeldGroup(those, (a, b), held)
        group.matrices = group.of(xs)
        group.q = _starts([states[i].get("q") for i in those], a if transposed else b, r, xs[those[0]], generator)
        groups.append(group)
    return groups


def orthonormal(p: Tensor) -> Tensor:
    """Orthonormal columns with a span that contains the columns of ``p`` (tall, possibly batched), :func:`_within_rows`."""
    return _within_rows(torch.linalg.qr(p).Q, p)


def _within_rows(basis: Tensor, p: Tensor) -> Tensor:
    """Return the basis of ``p`` with zeros in the rows in which ``p`` has only zeros, such as those of unused tokens.

    Householder reflections leave rounding errors in the first rows, and complete dependent columns there. Adam would take full
    steps along them. A warm start needs the whole basis, or it could never recover a lost rank.
    """
    return basis * p.any(dim=-1, keepdim=True)


def _starts(stored: list[Tensor | None], b: int, r: int, like: Tensor, generator: torch.Generator) -> Tensor:
    """:func:`_start` of several matrices, stacked; in one pass if all stored factors fit."""
    fitting = [q for q in stored if q is not None and q.shape == (b, r)]
    if len(fitting) == len(stored):
        return _unit(torch.stack(fitting).to(like))
    return torch.stack([_start(q, b, r, like, generator) for q in stored])


def _start(stored: Tensor | None, b: int, r: int, like: Tensor, generator: torch.Generator) -> Tensor:
    """Initial ``Q``: the stored one with normalized columns (only the span matters), completed by Gaussian ones.

    Repeated iterations order the columns, those of the largest singular values first.
    """
    if stored is None or stored.shape[0] != b:
        return _gaussian(b, r, generator, like)
    q = _unit(stored[:, :r].to(like))
    return q if q.shape[1] == r else torch.cat([q, _gaussian(b, r - q.shape[1], generator, like)], dim=1)


def _unit(q: Tensor) -> Tensor:
    """Columns of length 1, or zeros."""
    return q / q.norm(dim=-2, keepdim=True).clamp_(min=torch.finfo(q.dtype).tiny)


def _gaussian(b: int, r: int, generator: torch.Generator, like: Tensor) -> Tensor:
    """Standard normal numbers, drawn on the CPU so that every device gets the same."""
    return torch.randn(b, r, generator=generator, dtype=torch.float32, device="cpu").to(like)


def _empty_like(xs: Sequence[Tensor]) -> list[Tensor]:
    return [torch.empty_like(x, memory_format=torch.contiguous_format) for x in xs]
