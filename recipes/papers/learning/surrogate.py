"""Gradients of a function that can only be queried: from a Gaussian process on its past queries, or by finite differences."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.linalg import solve_triangular
from sklearn.exceptions import ConvergenceWarning
from sklearn.gaussian_process import GaussianProcessRegressor
from sklearn.gaussian_process.kernels import Matern
from sklearn.kernel_approximation import RBFSampler

from lightning_dopt.errors import RefusalError

Array = NDArray[np.float64]


class Queries:
    """A function with the record of all its calls."""

    def __init__(self, function: Callable[[Array], float]) -> None:
        self.function = function
        self.points: list[Array] = []
        self.values: list[float] = []

    def __call__(self, point: Array) -> float:
        """Evaluate the function.

        Raises:
            ValueError: its value is not finite.
        """
        value = float(self.function(point))
        if not math.isfinite(value):
            raise RefusalError(f"the function returned {value} in query {len(self.values) + 1}; it must be finite")
        self.points.append(point.copy())
        self.values.append(value)
        return value

    def nearest(self, point: Array, count: int) -> tuple[Array, Array]:
        """Return the nearest queries, and their values minus the mean of these."""
        points, values = np.array(self.points), np.array(self.values)
        chosen = np.linalg.norm(points - point, axis=1).argsort()[:count]
        return points[chosen], values[chosen] - values[chosen].mean()


class Surrogate:
    """A Gaussian process with a Matérn kernel of smoothness 2.5, and the process of its gradient.

    Args:
        points: The queries.
        values: Their values, with mean zero.
        length: The kernel's length scale.
        tune: Replace it by the one of the largest likelihood.
    """

    def __init__(self, points: Array, values: Array, length: float = 1.0, tune: bool = False) -> None:
        self.scale = float(np.ptp(values)) or 1.0
        kernel = Matern(length, (1e-2, 1e2) if tune else "fixed", nu=2.5)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ConvergenceWarning)  # a length at its bound is no fault
            self.process = GaussianProcessRegressor(kernel, alpha=1e-6).fit(points, values / self.scale)
        self.length = float(self.process.kernel_.length_scale)

    def _slopes(self, points: Array) -> Array:
        """Return the kernel's gradients, shape (queries, points, dimensions)."""
        differences = self.process.X_train_[:, None] - points
        r = math.sqrt(5) / self.length * np.linalg.norm(differences, axis=2, keepdims=True)
        return 5 / (3 * self.length**2) * (1 + r) * np.exp(-r) * differences

    def gradient(self, point: Array) -> Array:
        """Return the gradient of the posterior mean."""
        return self.scale * self.process.alpha_ @ self._slopes(point[None])[:, 0]

    def uncertainty(self, points: Array) -> Array:
        """Return the trace of the gradient's posterior covariance at each point."""
        slopes = self._slopes(points)
        known = solve_triangular(self.process.L_, slopes.reshape(len(slopes), -1), lower=True).reshape(slopes.shape)
        return self.scale**2 * (points.shape[1] * 5 / (3 * self.length**2) - np.square(known).sum((0, 2)))


class FourierFeatures:
    """Random features of a Gaussian kernel of length 1. With one seed on all ranks, surrogates add as their weights do."""

    def __init__(self, dimensions: int, count: int, seed: int) -> None:
        self.sampler: Any = RBFSampler(gamma=0.5, n_components=count, random_state=seed).fit(np.zeros((1, dimensions)))

    def fit(self, points: Array, values: Array) -> Array:
        """Return the weights of the posterior mean."""
        features = self.sampler.transform(points)
        return features.T @ np.linalg.solve(features @ features.T + 1e-6 * np.eye(len(points)), values)

    def gradient(self, point: Array, weights: Array) -> Array:
        """Return the gradient of the function with these weights."""
        angles = point @ self.sampler.random_weights_ + self.sampler.random_offset_
        return -math.sqrt(2 / len(weights)) * self.sampler.random_weights_ @ (np.sin(angles) * weights)


def finite_differences(queries: Queries, point: Array, directions: int, generator: np.random.Generator) -> Array:
    """Estimate the gradient from random directions, orthogonal in groups. Takes one query for each, and one at the point."""
    size, base = len(point), queries(point)
    groups = [np.linalg.qr(generator.normal(size=(size, size)))[0] for _ in range(-(-directions // size))]
    units = np.concatenate(groups)[:directions]
    return size / directions * np.array([(queries(point + 1e-3 * unit) - base) / 1e-3 for unit in units]) @ units
