"""The base of all strategies. A strategy says how one replica is laid out over ranks; the rest comes from here.

Terms:

* A **replica** is one copy of the model, on one rank or spread over several.
* The **driver** calls the engine of a plan around the optimizer steps of a training **loop**, Lightning's or another.
* The **clock** optimizer is the one with the steps that the plan counts.
* The **consensus model** is the mean of all replicas. It is **shown** while it stands in the module in place of the
  replica's own weights. The **shared model** is the result of the last round, which each rank keeps as its **anchors**.
* A **write** is a change of the weights by the user's code, outside the optimizer.
* A **collective** function must be called on all ranks, in the same order.

Modules:

* ``strategy`` has the base class. ``collectives`` joins it to ``DDPStrategy``, and ``whole`` extends it for spread models.
* ``driver`` runs a step, with ``loop``, ``optimizers``, ``two_passes``, ``written`` and ``meter``.
* ``flags`` lets all ranks stop or save at the same step.
* ``consensus`` computes the consensus model, and ``weights`` swaps it in.
* ``options``, ``checks``, ``facts``, ``anchor_model`` and ``outer_momentum`` refuse and warn before training.
"""

from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.strategy import BaseStrategy

__all__ = ["BaseStrategy", "PlanDriver"]
