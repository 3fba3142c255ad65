"""Weighted losses or weighted mixing? Decentralized least squares with ranks of unequal weight.

``python -m recipes.papers.row_stochastic`` runs both strategies, prints a table and draws figures.
"""

from .least_squares import LeastSquares, recursion, simulated
from .strategies import Case, Outcome, cases, compare

__all__ = ["Case", "LeastSquares", "Outcome", "cases", "compare", "recursion", "simulated"]
