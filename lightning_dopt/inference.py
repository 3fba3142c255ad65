"""Inference with models on several ranks. See :mod:`lightning_dopt.contrib.inference`."""

from lightning_dopt.contrib.inference import *  # noqa: F403
from lightning_dopt.contrib.inference import __all__ as __all__
