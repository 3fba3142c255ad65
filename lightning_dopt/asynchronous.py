"""Rules, simulations and runtimes for ranks without a common step. See :mod:`lightning_dopt.strategies.asynchronous.runtime`."""

from lightning_dopt.strategies.asynchronous.runtime import *  # noqa: F403
from lightning_dopt.strategies.asynchronous.runtime import __all__ as __all__
