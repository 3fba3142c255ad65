"""Graphs and mixing matrices read from files."""

from __future__ import annotations

from pathlib import Path

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import FileError, Grid, read_grid, suffix
from lightning_dopt.topology._file_layouts import links_in, matrix_in, unrounded
from lightning_dopt.topology.custom import FromAdjacency, FromMatrix
from lightning_dopt.topology.weights import SameLimit, UndirectedGraph, WeightRule

_SUFFIXES = (".txt", ".csv", ".npy", ".json", ".tsv", ".dat", ".edges", ".edgelist")
_EXACT = 1e-6


class FromFile(SameLimit):
    """A custom graph or mixing matrix, read from a file with ``n`` rows of ``n`` numbers, or with a list of edges.

    A symmetric matrix of zeros and ones is an adjacency matrix, see :class:`FromAdjacency`. Other matrices are mixing
    matrices with rows that sum to one, see :class:`FromMatrix`. An edge is a row of two ranks, and links them both ways.
    The file is read once, when the topology is created; each process that creates it needs the same file.

    Args:
        path: ``.txt``, ``.csv``, ``.tsv``, ``.dat``, ``.edges`` or ``.edgelist`` (text, with or without names for rows
            and columns), ``.npy`` (a two-dimensional numpy array) or ``.json`` (a list of rows); also compressed.
        weights: the weight rule of an adjacency matrix, see :class:`~lightning_dopt.topology.UndirectedGraph`; must be
            ``None`` for a mixing matrix. ``None`` means ``"metropolis"``.

    Raises:
        ValueError: a file that is missing, unreadable or has another format; neither a square matrix nor edges; a
            graph that is not connected; rows that do not sum to one; ``weights`` for a mixing matrix.
    """

    def __init__(self, path: str, weights: WeightRule | None = None) -> None:
        self.path = str(path)
        self.weights = weights
        owner = f"FromFile(path={self.path!r})"
        try:
            self.topology = _made(_read(self.path), weights, owner)
        except ValueError as error:
            raise FileError(f"{owner}: {str(error).removeprefix(self.path).lstrip(',: ')}") from None
        self.directed = self.topology.directed

    @property
    def world_size(self) -> int:
        """The number of ranks in the file."""
        made = self.topology
        return len(made.links if isinstance(made, FromAdjacency) else made.entries)  # type: ignore[attr-defined]

    def _identity(self) -> dict[str, object]:
        return {"content": self.topology}

    def row(self, n: int, rank: int, step: int = 0) -> dict[int, float]:
        """The row of the graph or matrix in the file."""
        return self.topology.row(n, rank, step)

    def is_mean(self, n: int) -> bool:
        """Return whether each round is the exact mean."""
        return self.topology.is_mean(n)


def _made(grid: Grid, weights: WeightRule | None, owner: str) -> UndirectedGraph | FromMatrix:
    rows = matrix_in(grid)
    if rows is None:
        return FromAdjacency(links_in(grid), weights or "metropolis")
    ranks = range(len(rows))
    if all(value in (0, 1) for row in rows for value in row) and rows != [[1]]:
        for i in ranks:
            for j in ranks:
                if rows[i][j] != rows[j][i]:
                    raise RefusalError(
                        f"an adjacency matrix must be symmetric, but entries ({i}, {j}) and ({j}, {i}) differ; "
                        "use Directed for one-way links"
                    )
        return FromAdjacency(
            [[j for j in ranks if row[j] and j != i] for i, row in enumerate(rows)], weights or "metropolis"
        )
    if weights is not None:
        raise RefusalError(f"weights={weights!r} is only for adjacency matrices, but the file contains a mixing matrix")
    rows = unrounded(rows, owner)
    _check_sums(rows)
    return FromMatrix(rows)


def _check_sums(rows: list[list[float]]) -> None:
    """Raise ``ValueError`` for a matrix that has to be transposed: columns sum to one, but rows do not."""
    bad = next(((i, sum(row)) for i, row in enumerate(rows) if abs(sum(row) - 1) > _EXACT), None)
    if bad and all(abs(sum(column) - 1) <= _EXACT for column in zip(*rows, strict=True)):
        raise RefusalError(
            f"row {bad[0]} sums to {bad[1]:g} but every column to 1; rows must sum to 1, with the weights of the messages "
            "that a rank receives; transpose the matrix"
        )


def _read(path: str) -> Grid:
    if suffix(path) not in _SUFFIXES:
        raise RefusalError(f"the file name must end in {', '.join(_SUFFIXES)}")
    if not Path(path).expanduser().is_file():
        raise RefusalError(f"no such file; relative paths start at {Path.cwd()}")
    grid = read_grid(path, decimal=",")  # no weight is in the thousands
    if not grid.rows:
        raise RefusalError("the file is empty; it needs one row for each rank")
    return grid
