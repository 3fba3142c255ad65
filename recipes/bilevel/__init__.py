"""Bilevel recipes: data hyper-cleaning and a weight decay for every weight."""

from .data import TwoLevelData
from .model import DecayTuning, HyperCleaning

__all__ = ["DecayTuning", "HyperCleaning", "TwoLevelData"]
