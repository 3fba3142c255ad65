"""Binary networks. See :mod:`lightning_dopt.contrib.binary`."""

from lightning_dopt.contrib.binary import *  # noqa: F403
from lightning_dopt.contrib.binary import __all__ as __all__
