"""Image classification: any timm model, and four small data sets."""

from lightning_dopt_command.recipe_imports import import_short_name

from .data import ImageData
from .model import TimmClassifier

__all__ = ["ImageData", "TimmClassifier"]

import_short_name(__name__)
