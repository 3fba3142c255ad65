"""Asynchronous training: pairwise gossip, and local updates with a hub. Both run in real processes or simulated in virtual time.

Rules of the hub
----------------

| method | rule | paper (arXiv) |
|---|---|---|
| ``delayed_nesterov(n, slack=0.25)`` | steps on arrival; the momentum moves with every ``n``-th push | 2401.09135 |
| ``fedasync(lr=0.6, power=0.5)`` | on arrival ``a <- (1 - w) a + w x``, ``w = lr (1 + staleness)^(-power)`` | 1903.03934 |
| ``fedbuff(pushes=10, lr=1.0, power=0.5)`` | one step per ``pushes`` pushes, old ones with less weight | 2106.06639 |
| ``fedfix(seconds, lr=1.0, shares=None)`` | a step every ``seconds``, weighted so that slow ranks count fully | 2206.10189 |
| ``HubRule(Count(n, wait=True), outer=Nesterov())`` | synchronous DiLoCo | 2311.08105 |
| ``HubRule(Count(6, wait=True, grace=2.0), StepWeights(), Nesterov())`` | DiLoCo with a quorum: a round ends two seconds after the sixth push; later ones count in the next round | 2604.21428 |

A custom ``HubRule`` has four arguments:

| argument | values |
|---|---|
| ``when`` the hub steps (``HubWhen``) | ``OnArrival(grace=0.0, slack=0.0)``, ``Count(pushes, wait=False, grace=0.0)``, ``Timer(seconds)`` |
| ``weights`` of pushes (``HubWeights``) | ``EqualWeights()``, ``StepWeights()``, ``StalenessWeights(power=0.5)``, ``TimeCorrected(shares=None)`` |
| ``outer`` | any outer optimizer |
| ``signal`` | ``"delta"``: the change of the rank; ``"value"``: its weights |

* **Momentum.** Nesterov momentum on every arrival moves ``n`` times as often as in DiLoCo, and diverges (the stored result
  ``failures/hub``). With ``delayed_nesterov``, ``n`` pushes from one reference equal one synchronous step.
* **Dynamic steps** give slow ranks fewer steps, so all ranks push at about the same time. The first push waits for the others,
  for up to a quarter of the time between two pushes (``slack``). With ``slack=0``, use less outer momentum.
* **Speed bias.** ``TimeCorrected`` removes the bias toward fast ranks: it multiplies a push by the number of hub steps since
  that rank's last push.

Simulations
-----------

``HubSimulation``, ``PairwiseSimulation`` and ``MailboxSimulation`` run real tensors on a virtual clock, reproducibly. Here one
of four ranks is four times as fast, and the minimum of the mean loss is at 3:

```python
import torch

import lightning_dopt as dopt
from lightning_dopt.strategies.asynchronous.runtime import (
    HubRule,
    HubSimulation,
    OnArrival,
    PairwiseSimulation,
    TimeCorrected,
)


def backward(rank, parameters, step):
    parameters["x"].grad = (rank + 1.0) * (parameters["x"].detach() - (rank + 1.0))


options = {
    "n": 4,
    "init": lambda rank: {"x": torch.zeros(1, dtype=torch.float64)},
    "backward": backward,
    "optimizer": lambda parameters: torch.optim.SGD(parameters, lr=0.01),
    "seconds": [1.0, 1.0, 1.0, 0.25],
}
biased = PairwiseSimulation(dopt.Ring(), rate=8.0, **options).run(150.0)
assert abs(biased.stacked().mean() - 3.54) < 0.05
corrected = HubSimulation(HubRule(OnArrival(), TimeCorrected()), local_steps=1, **options).run(150.0)
assert abs(corrected.reference["x"] - 3.0) < 0.1
```

* ``PairwiseSimulation(correct_speed=True)`` and mailboxes cancel the speed bias. With ``AsyncGossip``, scale the learning rate
  yourself. Mailboxes keep agreement, but not the mean.
* ``run.hub`` has ``version``, ``steps``, ``pushes`` and ``staleness``. ``run.kill(rank)`` and ``run.join(rank)`` simulate
  failures. Learning rate schedules should follow ``sum(run.hub.steps)``.
* ``Acid.of(topology, n, rate)`` and ``Dadao.of(topology, n, mu, smoothness)`` compute the papers' constants. DADAO needs
  ``Dadao.rate(topology, n)`` exchanges per gradient; its gradients come at regular times, not at random ones as in the paper.

In a loop without Lightning and with a pace, a rank with ``k`` of ``H`` steps trains ``k - 1`` steps, calls
``engine.skip(H - k)``, and trains one more.

* A2CiD2 counts time in exchanges, not in seconds as in the paper. The paper does not test AdamW.

Not included: SWIFT's weights by speed and data size, negotiated pairs, Poisson numbers of exchanges between real processes,
data shards by progress, FedAsync's hinge discount, and delay compensation.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.sync.pace import LocalSteps

from .a2cid2 import Acid
from .async_gossip import AsyncGossip
from .async_local import AsyncLocal
from .clock import EventClock
from .dadao import Dadao
from .edges import Matchings, edges
from .hub import Hub, Push
from .hub_methods import delayed_nesterov, fedasync, fedbuff, fedfix
from .hub_rules import (
    Arrival,
    Count,
    EqualWeights,
    HubRule,
    HubWeights,
    HubWhen,
    OnArrival,
    StalenessWeights,
    StepWeights,
    TimeCorrected,
    Timer,
)
from .hub_simulation import HubSimulation
from .mailbox import MailboxSimulation
from .pair_exchange import PairExchange
from .pairwise import Averaging, PairRule, PairState, PairwiseSimulation
from .real_time_hub import Answer, RealTimeHub
from .virtual import AsyncSimulation, VirtualNode

__all__ = [  # noqa: RUF022  (grouped as they are read: rules, simulations, real processes, tools)
    "PairRule",
    "PairState",
    "Averaging",
    "Acid",
    "Dadao",
    "AsyncSimulation",
    "PairwiseSimulation",
    "MailboxSimulation",
    "AsyncGossip",
    "AsyncLocal",
    "PairExchange",
    "HubRule",
    "HubWhen",
    "OnArrival",
    "Count",
    "Timer",
    "HubWeights",
    "EqualWeights",
    "StepWeights",
    "StalenessWeights",
    "TimeCorrected",
    "LocalSteps",
    "delayed_nesterov",
    "fedasync",
    "fedbuff",
    "fedfix",
    "Hub",
    "Push",
    "Arrival",
    "RealTimeHub",
    "Answer",
    "HubSimulation",
    "EventClock",
    "VirtualNode",
    "Matchings",
    "edges",
]
