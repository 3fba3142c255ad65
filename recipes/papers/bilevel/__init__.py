"""Bilevel recipes: data hyper-cleaning and a weight decay for every weight.

``python -m benchmarks.tables --show bilevel/digits`` prints their results in a clone.
"""

from .data import TwoLevelData
from .model import DecayTuning, HyperCleaning

__all__ = ["DecayTuning", "HyperCleaning", "TwoLevelData"]
