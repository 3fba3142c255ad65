"""Forecasts of the bytes and the time of a plan. See :mod:`lightning_dopt.engine.forecast`."""

from lightning_dopt.engine.forecast import *  # noqa: F403
from lightning_dopt.engine.forecast import __all__ as __all__
