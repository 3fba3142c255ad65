"""Bilevel optimization: an upper loss at the minimum of a lower one. ``runtime`` has the engine, without Lightning.

Each step moves three variables, each with a plan of its own: the **lower** parameters along the gradient of the lower loss,
the **auxiliary** variable towards the solution of a linear system with that loss's Hessian, and the **upper** parameters
along the **hypergradient** that follows from both. The three engines share one world.
"""

from lightning_dopt.strategies.bilevel.module import BilevelModule
from lightning_dopt.strategies.bilevel.strategy import BilevelStrategy, DSOBAStrategy, SparkleStrategy

__all__ = ["BilevelModule", "BilevelStrategy", "DSOBAStrategy", "SparkleStrategy"]
