"""Graphs and mixing matrices read from files."""

from __future__ import annotations

import io
import json

import numpy as np

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import FileError, first_line, read_bytes, read_text, suffix
from lightning_dopt.topology.custom import FromAdjacency, FromMatrix
from lightning_dopt.topology.weights import SameLimit, UndirectedGraph, WeightRule

_CONVERT = "write it with numpy.savetxt, without labels; networkx.to_numpy_array(graph) gives that of a graph"


class FromFile(SameLimit):
    """A custom graph or mixing matrix, read from a file with ``n`` rows of ``n`` numbers.

    A symmetric matrix of zeros and ones is an adjacency matrix, see :class:`FromAdjacency`. Other matrices are mixing
    matrices with rows that sum to one, see :class:`FromMatrix`.
    The file is read once, when the topology is created; each process that creates it needs the same file.

    Args:
        path: ``.npy`` (a two-dimensional numpy array), ``.json`` (a list of rows), ``.csv``, or any other text with spaces
            between the numbers, as ``numpy.savetxt`` writes it; also compressed.
        weights: the weight rule of an adjacency matrix, see :class:`~lightning_dopt.topology.UndirectedGraph`; must be
            ``None`` for a mixing matrix. ``None`` means ``"metropolis"``.

    Raises:
        ValueError: a file that is missing, unreadable or has another format; no square matrix; a
            graph that is not connected; rows that do not sum to one; ``weights`` for a mixing matrix.
    """

    def __init__(self, path: str, weights: WeightRule | None = None) -> None:
        self.path = str(path)
        self.weights = weights
        try:
            self.topology = _made(_read(self.path), weights)
        except ValueError as error:
            raise FileError(
                f"FromFile(path={self.path!r}): {str(error).removeprefix(self.path).lstrip(',: ')}"
            ) from None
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


def _made(rows: list[list[float]], weights: WeightRule | None) -> UndirectedGraph | FromMatrix:
    if all(value in (0, 1) for row in rows for value in row) and rows != [[1]]:
        links = [[j for j, value in enumerate(row) if value and j != i] for i, row in enumerate(rows)]
        return FromAdjacency(links, weights or "metropolis")
    if weights is not None:
        raise RefusalError(f"weights={weights!r} is only for adjacency matrices, but the file contains a mixing matrix")
    return FromMatrix(rows)


def _read(path: str) -> list[list[float]]:
    try:
        matrix = _array(path)
    except FileError:
        raise
    except (ValueError, TypeError, EOFError, MemoryError, OverflowError, RecursionError) as error:
        cause = first_line(error).partition("; use `usecols`")[0].rstrip(".")
        raise RefusalError(f"is no matrix of numbers ({cause}); {_CONVERT}") from error
    if not matrix.size or matrix.shape != (len(matrix),) * 2:
        raise RefusalError(f"must hold a square matrix, but has the shape {matrix.shape}; {_CONVERT}")
    rows: list[list[float]] = matrix.tolist()
    return rows


def _array(path: str) -> np.ndarray:
    if suffix(path) == ".npy":
        return np.atleast_2d(np.load(io.BytesIO(read_bytes(path)), allow_pickle=False)).astype(float)
    if suffix(path) == ".json":
        return np.array(json.loads(read_text(path)), float, ndmin=2)
    return np.loadtxt(read_text(path).splitlines(), delimiter="," if suffix(path) == ".csv" else None, ndmin=2)
