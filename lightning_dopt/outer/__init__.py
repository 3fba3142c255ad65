"""Outer optimizers, which update the anchor with the result of a round.

Without ``outer``, the anchor moves to the mean of the replicas. There is no server: every rank has the anchor and computes the
same step. The inner optimizer keeps its state and its learning rate schedule.

A constant change moves the anchor by ``lr / (1 - momentum)`` of itself per round: 7 times with DiLoCo's 0.7 and 0.9. That
factor helps if the run has many rounds. If one round already converges, the anchor overshoots: lower both values.

* Late messages need lower values.
* So do sparse topologies, where the step also pulls replicas together.

Under ``BoundedNesterov``, each rank multiplies its own change by the gain before it sends it. So a sync with ``signal="value"``
gets no gain, and keeps only the ramp of the momentum. An asynchronous hub has neither. In elastic rounds the gain does not grow
with the number of replicas. A ``Simulation`` gets the roles of parameters through ``BoundedNesterov(roles=...)``.

An outer optimizer keeps one copy of the selected parameters, one more with momentum, and two more with Adam. Checkpoints hold
them. ``offload=True`` moves them to host memory.
"""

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
    "roles_of",
]
