"""Lightning callbacks that work with the strategies of this package."""

from lightning_dopt.callbacks.adaptive_batch import AdaptiveBatch
from lightning_dopt.callbacks.comm_health import CommHealth
from lightning_dopt.callbacks.comm_report import CommReport
from lightning_dopt.callbacks.differential_privacy import DifferentialPrivacy
from lightning_dopt.callbacks.freeze_batch_norm import FreezeBatchNorm
from lightning_dopt.callbacks.gradient_report import GradientReport
from lightning_dopt.callbacks.leakage_audit import LeakageAudit
from lightning_dopt.callbacks.local_learning import LocalLearning
from lightning_dopt.callbacks.low_rank import LowRank
from lightning_dopt.callbacks.mergeability import Mergeability
from lightning_dopt.callbacks.progress import Progress
from lightning_dopt.callbacks.restart_points import RestartPoints
from lightning_dopt.callbacks.run_status import RunStatus
from lightning_dopt.contrib.federated.callback import ClientErrors
from lightning_dopt.contrib.measures.backward_lens import BackwardLens
from lightning_dopt.contrib.measures.landscape import FlowSharpness, Lojasiewicz
from lightning_dopt.contrib.measures.teleport import Teleport
from lightning_dopt.privacy.diff2 import Diff2

__all__ = [
    "AdaptiveBatch",
    "BackwardLens",
    "ClientErrors",
    "CommHealth",
    "CommReport",
    "Diff2",
    "DifferentialPrivacy",
    "FlowSharpness",
    "FreezeBatchNorm",
    "GradientReport",
    "LeakageAudit",
    "LocalLearning",
    "Lojasiewicz",
    "LowRank",
    "Mergeability",
    "Progress",
    "RestartPoints",
    "RunStatus",
    "Teleport",
]
