"""Measures of gradients and of the loss surface, in plain torch; callbacks take them during a fit.

The callbacks ``BackwardLens``, ``FlowSharpness`` and ``Lojasiewicz`` take these measures during a fit, and do not change it.
``FlowSharpness`` and ``Lojasiewicz`` measure a copy of rank 0's replica, without dropout, while the other ranks wait. The
Łojasiewicz fit is an estimate from the visited points. Pipelines, shards, split sequences and bilevel strategies are refused.
"""

from lightning_dopt.contrib.measures.flow import FlowSolution, flow_sharpness
from lightning_dopt.contrib.measures.lens import Lens
from lightning_dopt.contrib.measures.lojasiewicz import Inequality, fit_lojasiewicz
from lightning_dopt.optim.curvature import largest_curvature

__all__ = ["FlowSolution", "Inequality", "Lens", "fit_lojasiewicz", "flow_sharpness", "largest_curvature"]
