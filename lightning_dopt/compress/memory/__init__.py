"""Error memories: they compensate for the error of a compressor."""

from lightning_dopt.compress.memory.base import Memory, as_compressor
from lightning_dopt.compress.memory.diana import DIANA
from lightning_dopt.compress.memory.error_feedback import EF21, EControl, ErrorFeedback
from lightning_dopt.compress.memory.gossip import DeepSqueeze, Difference, MoniQua, Rounded
from lightning_dopt.compress.memory.inexact import Averaged, Direct
from lightning_dopt.compress.memory.momentum import DGC, GMF, DecoupledMomentum

__all__ = [
    "DGC",
    "DIANA",
    "EF21",
    "GMF",
    "Averaged",
    "DecoupledMomentum",
    "DeepSqueeze",
    "Difference",
    "Direct",
    "EControl",
    "ErrorFeedback",
    "Memory",
    "MoniQua",
    "Rounded",
    "as_compressor",
]
