"""Compressed messages of sharded models. See :mod:`lightning_dopt.strategies.sharded.runtime`."""

from lightning_dopt.strategies.sharded.runtime import *  # noqa: F403
from lightning_dopt.strategies.sharded.runtime import __all__ as __all__
