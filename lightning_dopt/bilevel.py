"""Plans, engines and simulations of bilevel optimization. See :mod:`lightning_dopt.strategies.bilevel.runtime`."""

from lightning_dopt.strategies.bilevel.runtime import *  # noqa: F403
from lightning_dopt.strategies.bilevel.runtime import __all__ as __all__
