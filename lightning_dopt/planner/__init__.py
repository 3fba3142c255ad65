"""Choose a method for a link, a model and a run."""

from lightning_dopt.planner.choice import Choice, choose
from lightning_dopt.planner.cost import Candidate
from lightning_dopt.planner.evidence import Loss
from lightning_dopt.planner.report import report
from lightning_dopt.planner.run import Run

__all__ = ["Candidate", "Choice", "Loss", "Run", "choose", "report"]
