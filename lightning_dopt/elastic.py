"""Rounds among workers that fail and join. See :mod:`lightning_dopt.strategies.elastic.runtime`."""

from lightning_dopt.strategies.elastic.runtime import *  # noqa: F403
from lightning_dopt.strategies.elastic.runtime import __all__ as __all__
