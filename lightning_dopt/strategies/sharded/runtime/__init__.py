"""Compressed messages for models sharded by ``torch.distributed.fsdp.fully_shard``, without Lightning.

Each rank owns a shard ``w_i`` of the weights:

```text
forward and backward use   decode(all_gather(C_w(w_i)))
rank i steps w_i with      mean_j decode(C_g(shard i of g_j))
```

``weights`` and ``gradients`` take any compressor that sees one long vector and has no memory. For weights it must keep every
element.

Messages
--------

Validation uses the decoded weights too, and checkpoints have the exact shards. Vectors such as norms and biases stay
uncompressed. Prefer random rounding (``RandomShift``) for weights: with rounding to nearest, updates below half a quantization
step are invisible.

With ``n`` ranks and ``M`` bytes of weights, each of the three messages of a step costs a rank ``p (n - 1) / n M`` bytes, where
``p`` is the codec's ratio. The three messages are the weights before the forward pass, the weights before the backward pass,
and the gradients. Gradient accumulation sends them for every micro-batch. ``comm/bytes/weights``, ``/gradients``,
``/secondary`` and ``/replicas`` count them.

Three degrees of sharding
-------------------------

With accumulated batches, weights and gradients need not cross the slow links for each of them. Optimizer states and the exact
weights stay sharded over all ranks.

```python
import lightning_dopt as dopt

strategy = dopt.ShardedStrategy(dopt.Int8(), dopt.Int4(), weight_degree=2, gradient_degree=8)
```

| option | each group of so many consecutive ranks | what crosses all ranks in an optimizer step | further memory of a rank |
|---|---|---|---|
| ``weight_degree=w`` | keeps one copy of the gathered weights, and gathers from it in all further passes | one gather | the weights / ``w`` |
| ``gradient_degree=g`` | sums the gradients of every batch | one sum | the gradients in float32 / ``g``, while they accumulate |

Without codecs the steps are those of DDP; the codec of gradients is applied in both sums. Until the last batch of a step,
``.grad`` is zero. Validation gathers from all ranks. The ledger counts ``secondary`` and ``gradients_within`` for the groups.
The degrees replace ``hops``, ``after_forward="node"`` and ``between``, and gain only with accumulation (the stored result
``experts/degrees``).

Source: "Scaling Large Language Model Training on Frontier with Low-Bandwidth Partitioning" (arXiv 2501.04266), reconstructed
without its full text.

Without Lightning
-----------------

``ShardCodecs.attach`` adds compressed collectives to every sharded module and returns a byte counter. ``sharded.ShardEngine``
runs a plan between nodes.

```python no-run
from torch.distributed.fsdp import fully_shard

for block in model.blocks:
    fully_shard(block)
fully_shard(model)
counter = dopt.sharded.ShardCodecs(dopt.Int8(), dopt.Int4(stochastic=True)).attach(model)
for step, batch in enumerate(batches):
    counter.step = step  # on all ranks: new random numbers after each optimizer step
    loss(model(batch)).backward()
    optimizer.step()
print(counter.ledger.bytes)
```

FlexDeMo's random replicator
----------------------------

```python
momentum = dopt.ErrorFeedback(dopt.compress.RandK(0.1), decay=0.999, lr_inside=True)
strategy = dopt.ShardedStrategy(
    between=dopt.Plan([dopt.Sync(what="gradients", codec=momentum)], [dopt.corrections.SignStep()])
)
```
"""  # noqa: E501  rows of tables cannot be broken

from .codecs import ShardCodecs, qsdp, zeropp
from .collectives import Counter, PackedAllGather, PackedReduceScatter
from .engine import ShardEngine

__all__ = ["Counter", "PackedAllGather", "PackedReduceScatter", "ShardCodecs", "ShardEngine", "qsdp", "zeropp"]
