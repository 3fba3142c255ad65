"""Inference on several ranks over slow links. See :mod:`lightning_dopt.contrib.inference`."""

from lightning_dopt.contrib.inference import *  # noqa: F403
from lightning_dopt.contrib.inference import __all__ as __all__
