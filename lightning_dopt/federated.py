"""Methods and measures of federated learning. See :mod:`lightning_dopt.contrib.federated`."""

from lightning_dopt.contrib.federated import *  # noqa: F403
from lightning_dopt.contrib.federated import __all__ as __all__
