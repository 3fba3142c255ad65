"""Fair comparisons: each method gets the same tuning and the same seeds."""

from lightning_dopt.comparison.api import compare
from lightning_dopt.comparison.executors import RayExecutor
from lightning_dopt.comparison.output import Comparison
from lightning_dopt.comparison.results import Sweep, Trial
from lightning_dopt.comparison.spread import Band
from lightning_dopt.comparison.tuning import TuningWarning, sweep

__all__ = ["Band", "Comparison", "RayExecutor", "Sweep", "Trial", "TuningWarning", "compare", "sweep"]
