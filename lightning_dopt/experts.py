"""Mixtures of experts that are divided among ranks. See :mod:`lightning_dopt.strategies.sharded.experts`."""

from lightning_dopt.strategies.sharded.experts import *  # noqa: F403
from lightning_dopt.strategies.sharded.experts import __all__ as __all__
