"""The wide layers of one model on several ranks, and chunks that take turns at their messages. Without Lightning.

```text
forward     y = sum over ranks r of  f(x A_r) B_r        A_r: columns of A,  B_r: rows of B
backward    dx = sum over ranks r of  dx_r               once for all layers that read x
```

A group has ``node_size`` consecutive ranks: by default those of a machine, or all if each machine has one. Without ``between``,
groups average their gradients in every step. ``activations`` also compresses in validation, and refuses error feedback, since
the error would belong to other tokens. ``chunks`` (Domino) needs ``pip install greenlet``, and ``tiles`` is the software form
of T3.

The ledger counts the sums as ``tensor/activations`` and ``tensor/gradients``, the gradients of adapters and of norms within
attention as ``tensor/weights``, and the mean of the groups as ``replicas``. Measurements (the stored result
``model_split/tensor``) compare time and bytes with Lightning's ``ModelParallelStrategy``.

Your own layers
---------------

For your own model, give a style to each name:

```python no-run
layers = {"*.attention.qkv": "qkv_colwise", "*.attention.out": "rowwise", "*.up": "colwise", "*.down": "rowwise"}
strategy = dopt.ShardedStrategy(split="tensor", layers=layers)
```

| style | layer |
|---|---|
| ``colwise`` | ``A``: a linear layer with split outputs |
| ``packed_colwise``, ``qkv_colwise`` | two or three of them in one matrix, one after the other |
| ``rowwise`` | ``B``: the linear layer that reads these outputs |
| ``replicated_with_grad_allreduce`` | a module between the two with parameters that all heads share, such as a norm of queries |

A class attribute ``tensor_parallel_layers`` with such a dictionary, relative to the class, does the same. The code between
``A`` and ``B`` must take sizes from its tensors, as with ``view(batch, length, -1, head_dim)``, or from an attribute such as
``num_heads`` or ``n_head``, which the strategy divides.

At its first call, each kind of attention or MLP is tested: it runs once whole and once split, on random weights in float32. It
is refused if its output or a gradient differs. That happens with a norm over all features, or with a fused matrix that is
marked ``colwise``. It is also refused if it cannot run by itself, as with Gemma 4's shared keys. Weights that are not split are
compared every 100 steps, and set to those of the group's first rank.

Chunks
------

``chunks=2`` cuts the arguments of the module that calls the blocks, and joins its outputs. While the sum of one chunk is in
flight the other computes, in the forward and in the backward pass. The loss, metrics and logs see the whole batch. A batch of
one sample stays whole.

The first call is compared with a whole one. Chunks refuse activation checkpointing, BatchNorm, and a loss that the module with
the blocks computes itself. That module returns no cache in training.

* Dropout draws equal masks on the ranks of a group, except between ``A`` and ``B``. There hooks, attention weights and caches
  have one rank's heads.
* With ``between``, each rank sends the weights that stay whole, in messages of their own, so that a codec keeps the copies
  equal.
* With more than two ranks in a group, ``activations`` compresses twice, and chunks hide only the first half of each sum.

Sources: "Megatron-LM" (arXiv 1909.08053); "Domino" (arXiv 2409.15241), its split of the batch; "T3" (arXiv 2401.16677), a
change of hardware, which ``dopt recipes run llm/t3`` simulates.
"""

from .turns import take_turns

__all__ = ["take_turns"]
