"""Whole public lists of layers, models and optimizers, each trained beside a control: ``make sweeps``.

* ``gossip``, with ``scale_tables=False``, must have the weights of the same method written by hand, bit for bit, and its
  validation loss.
* ``adaptive_ddp``, held at eight bits, must differ from DDP by less than 5 % of the change of the weights.
* ``slow_link`` and ``fast_gossip`` must move the same weights as gossip by hand, in a similar direction.
* ``LowRank`` must give gradients to the same layers as the dense model, and factors of full rank must give its loss.

The patterns of manual optimization are those of Lightning's page on it, and some from public reports. They run for 36 batches
with different data on each node, under ``pooled`` in place of ``LowRank``. The devices of a node must end equal, the nodes
close to each other, and each network must move in a direction similar to DDP's. L-BFGS is refused, and so are two updates that
``pooled`` cannot replace.

A drawn module combines habits of public training steps, such as kept gradients, toggled optimizers and reentrant checkpoints.
With a lossless codec it must reach DDP's weights, and under a drawn method it must resume bit for bit. A drawn script must not
hang, must read the mean of each step, and must resume bit for bit. After a spike or a rollback, its loss may be a tenth above
that of the unharmed run six steps earlier.

In the other lists, strategies run on two ranks, which must end with equal weights and buffers, and must have had the control's
learning rates. ``LowRank`` runs on one. Whole architectures take two steps at a reduced size. All other entries take twelve
steps within a small language model, and are resumed under ``slow_link``, ``fast_gossip`` and ``LowRank``. So these runs find
crashes and wrong updates. Optimizers also take 120 steps under the three advised names, and must then have three quarters of DDP's
progress in the loss, less 0.05.

A refusal counts only if the run works after its advice is followed. ``LowRank`` refuses models in which all matrices are frozen
or computed, as with adapters, ``BaseFinetuning`` or weight normalization. The strategies refuse quantization-aware layers until
these have seen one batch, which gives their buffers a shape. ``fast_gossip`` refuses masked gradients, as those of CPT. The control
fails for entries that need a GPU, and for those that do not train here without this package either; ``tests/sweeps/lists.py``
names each.
"""
