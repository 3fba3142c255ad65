"""Bilevel optimization: an upper loss at the minimum of a lower one, decentralized over ranks.

Exact diffusion mixes with ``(I + W) / 2``, which halves the spectral gap. ``Ring(weights="laplacian")`` regains half of that
loss on a large ring, and may save steps when gradients are noisy. ``Level("ed", lazy=False)`` mixes with ``W`` itself, and
refuses a matrix on which it cannot converge.

| plan of ``dopt.bilevel`` | method | paper (arXiv) |
|---|---|---|
| ``sparkle(topology, upper, lower, auxiliary)`` | SPARKLE: a correction per level | 2411.14166 |
| ``dsoba(topology, order)`` | D-SOBA: decentralized SGD on all levels | 2402.03167 |
| ``soba()`` | SOBA, the centralized baseline | 2201.13409 |
| ``double_loop(lower_steps=10, auxiliary_steps=10)`` | inner loops on the same batch, with messages in each step; with ``theta < 1`` similar to MA-DSBO | 2206.10870, 2210.12839 |

| ``upper``, ``lower``, ``auxiliary`` | update | messages | needs |
|---|---|---|---|
| ``"dsgd"`` | ``s+ = W (s - a g)`` | 1 | |
| ``"ed"`` | exact diffusion | 1 | symmetric weights; SGD |
| ``"extra"`` | EXTRA; the message travels during the computation | 1 | symmetric weights, fixed topology, SGD, smaller steps |
| ``"gt"`` | gradient tracking; K-GT with ``sync_every > 1`` | 2 | |
| ``"semi_gt"`` | gradient tracking, ``t = W t + g - g_prev`` | 2 | |
| ``"non_atc_gt"`` | DIGing | 2 | smaller steps |

A ``Level`` gives one level its own topology and codec. A step sends ``4 (p + 2 q)`` bytes per neighbor for ``p`` upper and
``q`` lower parameters, and twice that for levels with tracking.

``order="first"`` takes differences of gradients, with the memory of ordinary training, and works with any operation. With it,
``difference="forward"`` saves one gradient, for an error in proportion to ``delta`` instead of its square. The moving average
of hypergradients is unstable if ``theta`` is much smaller than the upper step.

Without Lightning
-----------------

``BilevelEngine`` replaces ``Engine`` in a torch loop; its docstring shows the loop. A ``BilevelPlan`` holds three ordinary
plans, which ``plan.levels()`` returns by name. ``BilevelSimulation`` runs many ranks in one process. Here each rank learns a
weight decay per feature, and only the first feature is useful:

```python
import torch

import lightning_dopt as dopt
from lightning_dopt.strategies.bilevel.runtime import BilevelSimulation, dsoba

torch.manual_seed(0)
features = torch.randn(4, 60, 12, dtype=torch.float64)  # ranks, samples, features
answers = 2 * features[..., 0] + torch.randn(4, 60, dtype=torch.float64)


def lower_loss(rank, lower, upper, step):
    fit = (features[rank, :10] @ lower["y"] - answers[rank, :10]).square().mean()
    return fit + (upper["decay"].exp() * lower["y"].square()).sum()


def upper_loss(rank, lower, upper, step):
    return (features[rank, 10:] @ lower["y"] - answers[rank, 10:]).square().mean()


simulation = BilevelSimulation(
    dsoba(dopt.Ring()),
    n=4,
    lower=lambda rank: {"y": torch.zeros(12, dtype=torch.float64)},
    upper=lambda rank: {"decay": torch.full((12,), -3.0, dtype=torch.float64)},
    lower_loss=lower_loss,
    upper_loss=upper_loss,
    lower_optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    upper_optimizer=lambda parameters: torch.optim.SGD(parameters, lr=1.0),
).run(150)
decays = simulation.stacked("upper", "decay").mean(0).exp()
assert decays[0] < 0.05 < decays[1:].mean()
```
"""  # noqa: E501  rows of tables cannot be broken

from .curvature import Curvature, FirstOrder, SecondOrder
from .engine import BilevelEngine
from .level import Level
from .losses import Losses
from .metagradient import replay
from .methods import double_loop, dsoba, soba, sparkle
from .plan import BilevelPlan
from .simulate import BilevelSimulation

__all__ = [
    "BilevelEngine",
    "BilevelPlan",
    "BilevelSimulation",
    "Curvature",
    "FirstOrder",
    "Level",
    "Losses",
    "SecondOrder",
    "double_loop",
    "dsoba",
    "replay",
    "soba",
    "sparkle",
]
