"""Outer optimizers, which update the anchor with the result of a round."""

from lightning_dopt.outer.adaptive import FedAdagrad, FedAdam, FedYogi
from lightning_dopt.outer.bounded import BoundedNesterov
from lightning_dopt.outer.isotropic import Isotropic
from lightning_dopt.outer.optimizers import (
    SGD,
    Adam,
    DelayedNesterov,
    FromOptimizer,
    GossipMomentum,
    HeavyBall,
    LateMomentum,
    Nesterov,
    Outer,
)
from lightning_dopt.outer.pooled import Pooled
from lightning_dopt.outer.ramp import ScaledNesterov
from lightning_dopt.outer.roles import roles_of

__all__ = [
    "SGD",
    "Adam",
    "BoundedNesterov",
    "DelayedNesterov",
    "FedAdagrad",
    "FedAdam",
    "FedYogi",
    "FromOptimizer",
    "GossipMomentum",
    "HeavyBall",
    "Isotropic",
    "LateMomentum",
    "Nesterov",
    "Outer",
    "Pooled",
    "ScaledNesterov",
    "roles_of",
]
