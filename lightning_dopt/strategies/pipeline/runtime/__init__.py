"""Pipeline parallelism: a model cut into stages on several ranks, with compressed activations and gradients."""

from .batches import cut_batch
from .calls import Call
from .checker import Report, check
from .cut import cut
from .engines import make_pipeline
from .families import Family, register_family
from .lazy import LazyClock, LazyLoader
from .links import AQSGD, Clapping, Direct, Link
from .pipeline import Pipeline, SimulatedPipeline
from .program import Action, Program
from .replay import Replay
from .schedules import Schedule, bitpipe, gpipe, interleaved, local, make_program, one_f_one_b
from .stage import Stage, StageWithHead
from .timeline import timeline
from .torch_engine import TorchPipeline

__all__ = [
    "AQSGD",
    "Action",
    "Call",
    "Clapping",
    "Direct",
    "Family",
    "LazyClock",
    "LazyLoader",
    "Link",
    "Pipeline",
    "Program",
    "Replay",
    "Report",
    "Schedule",
    "SimulatedPipeline",
    "Stage",
    "StageWithHead",
    "TorchPipeline",
    "bitpipe",
    "check",
    "cut",
    "cut_batch",
    "gpipe",
    "interleaved",
    "local",
    "make_pipeline",
    "make_program",
    "one_f_one_b",
    "register_family",
    "timeline",
]
