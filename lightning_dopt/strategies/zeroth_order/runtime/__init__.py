"""Training with forward passes only: slopes along random directions that every rank computes itself.

Zeroth-order training estimates the gradient from two forward passes along a random direction ``z``. A rank sends the slope as
one byte. The other ranks rebuild ``z`` from its seed, so all take the same step:

```text
slope = (loss(x + eps z) - loss(x - eps z)) / (2 eps)        x = x - lr mean(slope z)
```

**Use** it to fine-tune a model that fits only for inference, over a link as slow as a modem (the stored result
``forward_only/modem``), or with a loss that has no gradient. **Do not use** it if you can afford gradients: it needs many more
steps. With ``n`` directions per step in ``d`` equally curved dimensions, the best learning rate is ``n / (n + d - 1)`` of that
with gradients. So start from a pretrained model, train few weights, and use a small learning rate.

Raise the learning rate with ``samples`` and the world size, but with ``directions="shared"`` more ranks only add data. If the
loss is a metric such as the error rate, ``eps`` must be large enough to change some answers. A checkpoint with
``save="updates"`` holds only the slopes, which replay bit for bit.

Gradient accumulation, frozen layers, ``"bf16-mixed"``, ``"bf16-true"`` and ``"16-true"`` work. Both passes draw the same
dropout masks, and BatchNorm uses its running statistics. Manual optimization, other optimizers, gradient clipping, gradient
hooks and loss scaling are refused, and ``on_after_backward`` is never called. The method cannot tell that the loss does not use
a weight, and moves such a weight at random. Freeze unused layers, or leave them out of ``match``. The row ``padding_idx`` of an
embedding stays as it is, unless another layer shares the table.

The weights are perturbed in place, and restored exactly afterwards. In half precision this needs a copy of tensors with large
weights (from 0.25 in bfloat16, from 2 in float16).

Without Lightning
-----------------

Two ranks train, and a third model replays their log of updates:

```python
import copy

import torch

from lightning_dopt import SimulatedWorld
from lightning_dopt.comm import lockstep
from lightning_dopt.strategies.zeroth_order.runtime import UpdateLog, ZerothOrder

x, y = torch.randn(64, 5), torch.randn(64, 1)
start = torch.nn.Linear(5, 1)
ranks = []
for world in SimulatedWorld.create(2):  # with torch.distributed: a ProcessGroupWorld
    model, engine = copy.deepcopy(start), ZerothOrder(world, samples=4)
    engine.updates.begin(model)
    engine.train(dict(model.named_parameters()), groups=[0, 0])
    ranks.append((model, engine))


def loss(model, rows):
    with torch.no_grad():
        return float((model(x[rows]) - y[rows]).square().mean())


for step in range(50):
    for rank, (model, engine) in enumerate(ranks):
        engine.measure(lambda: loss(model, slice(rank, None, 2)))
    lockstep([engine.step(rates=((0.05, 0.0),)) for _, engine in ranks])  # learning rate and weight decay

model, engine = ranks[0]
assert loss(model, slice(None)) < loss(start, slice(None))
engine.updates.finish(model)
torch.save(engine.updates.state_dict(), "updates.pt")

late = copy.deepcopy(start)
UpdateLog.from_state(torch.load("updates.pt")).replay(late)
assert torch.equal(late.weight, model.weight)
```
"""

from .engine import ZerothOrder
from .updates import UpdateLog

__all__ = ["UpdateLog", "ZerothOrder"]
