"""Bilevel recipes: data hyper-cleaning and a weight decay for every weight.

``python -m benchmarks.tables --show bilevel/digits`` prints their results in a clone.
"""

from lightning_dopt_command.recipe_imports import import_short_name

from .data import TwoLevelData
from .model import DecayTuning, HyperCleaning

__all__ = ["DecayTuning", "HyperCleaning", "TwoLevelData"]

import_short_name(__name__)
