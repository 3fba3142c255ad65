"""Local learning: the blocks of a network learn on their own, without a backward pass through the whole network.

Use the callback ``LocalLearning`` when activations do not fit in memory, or for a pipeline without backward traffic. **Do not
use** it otherwise: the heads cost time, and harder tasks learn more slowly (the stored result ``model_parallel/local_digits``).

A module's step must call the network once, with one tensor, and need no other output of it.

* It works on one device, with ``"ddp"`` and with ``ReplicaStrategy``. One block equals backpropagation bit for bit.
* Clipping by norm covers all blocks and heads.
* Forward-Forward is not supported: it needs one forward pass per class.

In a pipeline
-------------

``PipelineStrategy(schedule="local", rule=AugLocal(depth=1))`` trains one block on each rank. Only activations are sent, through
any link, which halves the bytes. A rank waits only for its first micro-batch. Results equal those of ``LocalLearning`` with the
same cuts. This schedule logs no local losses and allows one pipeline only.

The auxiliary heads cost time, so the local schedule pays off only behind slow, uncompressed links. ``python -m
benchmarks.strategies.pipeline.links --only time --untied --arms none direct local "local direct"`` times it.

Without Lightning
-----------------

```python
import torch
from torch import nn

from lightning_dopt.strategies.local_learning import AugLocal, LocalBlocks

model = nn.Sequential(*[nn.Sequential(nn.Linear(16, 16), nn.ReLU()) for _ in range(8)], nn.Linear(16, 3))
x, y = torch.randn(64, 16), torch.arange(64) % 3
blocks = LocalBlocks(model, cuts=4, example=x, rule=AugLocal(depth=1))
optimizer = torch.optim.Adam([*model.parameters(), *blocks.heads.parameters()], lr=0.01)
for _ in range(100):
    optimizer.zero_grad()
    loss = blocks.loss(x, lambda output: nn.functional.cross_entropy(output, y))  # of the last block
    loss.backward()  # adds the gradients of all blocks
    optimizer.step()
assert nn.functional.cross_entropy(model(x), y) < 1.0
```

A custom ``LocalRule`` has two methods: ``heads`` creates an ``AuxiliaryHead`` for each block, and ``step`` computes the
gradients.
"""

from lightning_dopt.strategies.local_learning.blocks import LocalBlocks
from lightning_dopt.strategies.local_learning.heads import AuxiliaryHead
from lightning_dopt.strategies.local_learning.rules import AugLocal, DirectFeedback, ForwardGradient, LocalRule

__all__ = ["AugLocal", "AuxiliaryHead", "DirectFeedback", "ForwardGradient", "LocalBlocks", "LocalRule"]
