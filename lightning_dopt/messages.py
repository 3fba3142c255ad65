"""Learned messages between agents. See :mod:`lightning_dopt.contrib.messages`."""

from lightning_dopt.contrib.messages import *  # noqa: F403
from lightning_dopt.contrib.messages import __all__ as __all__
