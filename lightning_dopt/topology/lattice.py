"""Lattices: the two-dimensional grid, and the torus in any number of dimensions."""

from __future__ import annotations

import math

from lightning_dopt._utils.checks import check_int
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology._graph import box
from lightning_dopt.topology.weights import UndirectedGraph, WeightRule


class Grid(UndirectedGraph):
    """A rectangular grid, numbered by rows. Ranks are linked to those above, below, left and right.

    With a prime ``n`` the grid is a single row, a :class:`Chain`.

    Args:
        rows: number of rows, a divisor of the world size; by default its largest divisor up to the square root (2 x 4
            for 8 ranks, 4 x 4 for 16).
        weights: see :class:`~lightning_dopt.topology.UndirectedGraph`.

    Raises:
        ValueError: an argument outside its range; from ``check``, a world size that ``rows`` does not divide.
    """

    def __init__(self, rows: int | None = None, weights: WeightRule = "metropolis") -> None:
        super().__init__(weights)
        self.rows = None if rows is None else check_int("Grid", "rows", rows, 1)

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``rows`` does not divide ``n``."""
        super().check(n)
        if self.rows is not None:
            check_rows(self, self.rows, n)

    def shape(self, n: int) -> tuple[int, int]:
        """Return the number of rows and columns. By default rows are the largest divisor of ``n`` up to ``sqrt(n)``."""
        rows = self.rows or box(n, 2)[0]
        return rows, n // rows

    def adjacent(self, n: int, rank: int) -> list[int]:
        """The ranks above, left, right and below, if they exist."""
        rows, cols = self.shape(n)
        a, b = divmod(rank, cols)
        found = [rank - cols] * (a > 0) + [rank - 1] * (b > 0)
        return found + [rank + 1] * (b < cols - 1) + [rank + cols] * (a < rows - 1)

    def max_degree(self, n: int) -> int:
        """The largest degree: up to two neighbors in each dimension."""
        rows, cols = self.shape(n)
        return min(2, rows - 1) + min(2, cols - 1)


class Torus(UndirectedGraph):
    """A lattice with periodic boundaries in all dimensions, so that all ranks have the same degree.

    In two dimensions this is a :class:`Grid` with wraparound. Ranks are numbered with the last dimension fastest. In a
    dimension with two ranks, both directions lead to the same neighbor, which counts once: a 2 x 4 torus has degree 3
    and weights 1/4. With all sides ``k >= 3`` and ``d`` dimensions the eigenvalues are
    ``(1 + 2 cos(2 pi p_1 / k) + ... + 2 cos(2 pi p_d / k)) / (2 d + 1)``. A prime ``n`` gives a :class:`Ring`.

    Args:
        rows: number of rows in two dimensions, a divisor of the world size; by default its largest divisor up to the
            square root.
        weights: see :class:`~lightning_dopt.topology.UndirectedGraph`.
        dims: number of dimensions, at least 1, with sides of similar length (32 ranks in three dimensions: 2 x 4 x 4),
            or the list of all sides.

    Raises:
        ValueError: an argument outside its range, ``rows`` with ``dims`` other than 2; from ``check``, a world size
            that does not match rows or sides.
    """

    def __init__(self, rows: int | None = None, weights: WeightRule = "metropolis", dims: int | list[int] = 2) -> None:
        super().__init__(weights)
        self.rows = None if rows is None else check_int("Torus", "rows", rows, 1)
        self.dims = check_dims("Torus", dims)
        if rows is not None and dims != 2:
            raise RefusalError(
                f"Torus(rows={rows!r}, dims={dims!r}): rows need two dimensions; use a list of sides as dims"
            )

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if ``n`` does not match rows or sides."""
        super().check(n)
        if self.rows is not None:
            check_rows(self, self.rows, n)
        check_sides(self, self.dims, n)

    def shape(self, n: int) -> tuple[int, ...]:
        """Return the lengths of all sides."""
        if self.rows is not None:
            return self.rows, n // self.rows
        return sides(self.dims, n)

    def adjacent(self, n: int, rank: int) -> list[int]:
        """The next and previous rank in each dimension, with wraparound, without duplicates."""
        found, stride = set(), 1
        for side in reversed(self.shape(n)):
            place = rank // stride % side
            found |= {rank + ((place + step) % side - place) * stride for step in (-1, 1)}
            stride *= side
        return sorted(found - {rank})

    def degree(self, n: int, rank: int) -> int:
        """The degree, which is the same for all ranks."""
        return self.max_degree(n)

    def max_degree(self, n: int) -> int:
        """The largest degree: up to two neighbors in each dimension."""
        return sum(min(2, side - 1) for side in self.shape(n))


def check_rows(owner: UndirectedGraph, rows: int, n: int) -> None:
    """Raise ``ValueError`` if ``rows`` does not divide ``n``."""
    if n % rows:
        raise RefusalError(f"{owner!r}: rows must divide the world size {n}")


def check_dims(owner: str, dims: int | list[int]) -> int | list[int]:
    """Return ``dims`` if it is a number of dimensions or a list of sides, otherwise raise ``ValueError``."""
    if isinstance(dims, (list, tuple)) and dims:
        return [check_int(owner, "dims", side, 1) for side in dims]
    if isinstance(dims, int):
        return check_int(owner, "dims", dims, 1)
    raise RefusalError(f"{owner}(dims={dims!r}): must be a number of dimensions or a list of sides such as [2, 4, 4]")


def sides(dims: int | list[int], n: int) -> tuple[int, ...]:
    """Return the sides of the lattice for ``n`` ranks."""
    return box(n, dims) if isinstance(dims, int) else tuple(dims)


def check_sides(owner: object, dims: int | list[int], n: int) -> None:
    """Raise ``ValueError`` unless the product of given sides is ``n``."""
    if isinstance(dims, list) and math.prod(dims) != n:
        product = " x ".join(map(str, dims))
        raise RefusalError(
            f"{owner!r}: {product} has {math.prod(dims)} ranks; the product of the sides must be the world size {n}"
        )
