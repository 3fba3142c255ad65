"""The base of all strategies. A strategy says how one replica is laid out over ranks; the rest comes from here.

Terms:

* A **replica** is one copy of the model, on one rank or spread over several.
* The **driver** calls the engine of a plan around the optimizer steps of a training **loop**, Lightning's or another.
* The **clock** optimizer is the one with the steps that the plan counts.
* The **mean model** is the mean of all replicas. It is **shown** while it stands in the module in place of the
  replica's own weights. The **shared model** is the result of the last round, which each rank keeps as its **anchors**.
* A **write** is a change of the weights by the user's code, outside the optimizer.
* A **collective** function must be called on all ranks, in the same order.

Modules, by their job:

* **The base class** is in ``strategy``. ``collectives`` joins it to Lightning's strategy, and ``whole`` extends it for spread
  models. ``machines`` knows where the ranks are, ``ray_train`` runs it in Ray, and ``pickling`` copies it.
* **Options** are declared in ``keywords``, and checked by ``options`` and ``ddp_options``. ``replicas`` has the defaults of names.
* **The plan that runs** comes from ``settle``, with ``clipping`` and ``embeddings``.
* **Before training**, ``start`` makes the weights equal. ``checks``, ``facts``, ``inputs`` and ``outer_momentum`` refuse and warn.
* **The life of a replica** in any loop is in ``replica``.
* **A step** is run by ``driver``, on a ``loop`` with its ``optimizers``. ``step_hooks`` finds the steps of other code, and
  ``two_passes`` repeats a batch. ``_private_ddp`` and ``_private_dynamo`` stand in for DDP's wrapper.
* **Learning rates** follow the share of a run that is done, by ``schedules``, ``step_schedulers`` and ``lengths``.
* **Changes by the user's code** are followed by ``written``, ``weight_copies``, ``changes`` and ``freezing``. ``safety_net`` and
  ``user_collectives`` warn of those that no plan can follow.
* **Ranks agree** between steps in ``agreement``, which sends ``flags`` and compares ``places``. They agree on rank 0's clock by
  ``time_limits``.
* **The mean model** is computed by ``mean_model`` or taken from ``anchor_model``, and ``weights`` swaps it in.
* **Metrics and lines** come from ``meter``, ``log_rows``, ``method_notices``, ``step_samples`` and ``gain``. Callbacks measure
  with ``measured``, ``losses`` and ``copied``.
"""

from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.strategy import BaseStrategy

__all__ = ["BaseStrategy", "PlanDriver"]
