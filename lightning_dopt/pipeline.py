"""Stages, links and schedules of pipelines. See :mod:`lightning_dopt.strategies.pipeline.runtime`."""

from lightning_dopt.strategies.pipeline.runtime import *  # noqa: F403
from lightning_dopt.strategies.pipeline.runtime import __all__ as __all__
