"""Image classification: any timm model, and four small data sets."""

from .data import ImageData
from .model import TimmClassifier

__all__ = ["ImageData", "TimmClassifier"]
