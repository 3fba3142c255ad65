"""Exact resume of training from complete checkpoint files."""

from lightning_dopt.strategies.resume._private_loops import has_stages
from lightning_dopt.strategies.resume.resume import SECRET, ExactResume

__all__ = ["SECRET", "ExactResume", "has_stages"]
