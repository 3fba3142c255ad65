"""Choose a method for a link, a model and a run."""

from .choice import Choice, choose
from .cost import Candidate
from .evidence import Loss
from .report import report
from .run import Workload

__all__ = ["Candidate", "Choice", "Loss", "Workload", "choose", "report"]
