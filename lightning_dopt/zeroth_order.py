"""Training with forward passes only. See :mod:`lightning_dopt.strategies.zeroth_order.runtime`."""

from lightning_dopt.strategies.zeroth_order.runtime import *  # noqa: F403
from lightning_dopt.strategies.zeroth_order.runtime import __all__ as __all__
