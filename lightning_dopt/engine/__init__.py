"""Runs a plan around the optimizer step of any loop.

A round passes through these classes, from the top down::

    Engine            has the methods that a training loop calls
    Rounds            orders sends and applies; for gradients, GradientExchange does
    SyncRunner        runs one sync on all of its lanes
    LaneRunner        forms the message, takes the outer step, and merges the result
    Channel           keeps the codec's state, and chooses the transport
    MessageExchange   adds the error memory, encodes, transfers, decodes and combines

Modules, by their job:

* **The engine** is in ``engine``. It gets its constructor from ``assembly``, its runners from ``build``, its forecasts of steps
  from ``outlook``, and its checkpoints from ``state``. ``on_lanes`` gathers the parameters for its methods, ``inner`` knows the
  optimizers, and ``start`` makes the first weights equal.
* **A round** is scheduled by ``due``, and runs through ``rounds``, ``sync_runner`` and ``lane_runner``. ``buffer_sync`` and
  ``buffer_copies`` add the module's buffers, and ``packed`` sends chosen elements only.
* **Gradients** run through ``gradient_exchange`` and ``gradient_runner``. ``bucket_order``, ``unreached`` and ``hops`` decide when
  a bucket moves, ``convoy`` joins small ones, and ``alarm`` spares the flags.
* **A message** passes ``channel``, ``exchange``, ``encoder``, ``transfers``, ``received`` and ``weighted``, and is a ``flight``
  meanwhile, perhaps on a ``side_stream``. ``phased``, ``by_neighbor``, ``rounded``, ``two_levels`` and ``shared_factors`` are other
  kinds of channels.
* **Outer steps** move an anchor in ``outer_step``, and a replica in ``own_steps`` and ``replica_step``. ``traits`` has the facts
  that they need, ``inner_steps`` lengthens the steps of Adam, and ``variates`` corrects for different data.
* **State between steps** has one interface, in ``carried``. ``carried_syncs`` and ``channel_state`` hold that of the syncs, and
  ``resolved`` the choices that a resumed run keeps.
* **Undone steps** are found by ``clipping``, and by ``writes`` and ``rollbacks`` with a ``weight_sampler``. ``findings``
  reads their results from an accelerator.
* **The link** is fitted by ``link_fitter`` for rounds, and by ``codec_fitter`` and ``codec_ladder`` for gradients. They measure
  with ``shared_times`` and ``device_clock``.
* **The place of the state** is chosen by ``placement`` and ``host_memory``, and described by ``storage``. ``staging`` copies it.
* **Weights that must not move** are the subject of ``zero_rates``, ``padding``, ``masked_gradients``, ``spreading`` and
  ``unstepped``.
* **Guards** are ``nonfinite``, ``checks`` and ``drift``, and the warnings of ``excess`` and ``gossip_pull``. ``late`` and
  ``lost_peers`` are for ranks that miss a round or fail.
* **The mean of the replicas** is computed by ``mean``, or spared by ``equal`` and ``shared_model``, as ``mean_choice``
  decides. ``distance`` estimates how far they are apart.
* **Without processes**, ``simulate`` runs many ranks, and ``forecast`` counts bytes, time and memory.

Terms:

* A *lane* is a contiguous segment of a flat buffer, and is sent as one message. A lane of gradients is a *bucket*.
* The *live* tensors are those that training uses. The *anchor* is the result of the last round, from which changes are measured.
* A *round* is one execution of a sync. Its *send* starts the transfer. Its *apply* waits for the result and merges it into the
  live tensors, in the same step or a later one. In between, the message is *in flight*.
* An *exchange* mixes the messages of the ranks once. Most rounds have one exchange.
* A *hop* is one wait for other ranks. A mean in two phases has two hops.
* A codec's *memory* is what it keeps between messages, such as the residual of error feedback.
* A *site* is a group of ranks with fast links between them.
* The *order* of a sync is ``atc`` (send and apply after the optimizer's update), ``cta`` (both before the forward pass), or
  ``awc`` (send before the forward pass, apply after the update).

Methods that return a ``Comm`` are generators, which yield wherever they wait for other ranks. Their local variables stay alive
during that wait, so a name for a large tensor can raise the peak of memory.

Without Lightning
-----------------

The engine works around the optimizer step of any loop. ``dopt.attach`` makes these calls for you, and leaves the mean model on
all ranks.

| call | place |
|---|---|
| ``engine.before_step()`` | before the forward pass of a step (the first micro-batch, if you accumulate) |
| ``engine.on_gradients()`` | after backward, before clipping and ``optimizer.step()`` |
| ``engine.after_step()`` | after ``optimizer.step()`` |
| ``engine.finish()`` | after the last step |
| ``engine.consensus()`` | whenever you want the distance from the mean replica, and the mean |
| ``engine.wait_pending()`` | before ``engine.state_dict()``, if messages may be pending |

Each call returns a generator that yields where it must wait; ``engine.run(...)`` drives it.

The docstring of ``Engine`` shows such a loop. Pass each trainable parameter once, in the same order on all ranks. The engine
moves them into flat buffers; they stay the same tensor objects, so the optimizer may be made before or after.

The first ``before_step`` compares hashes, and gives all ranks the weights of rank 0 where the plan sends only gradients or
changes; ``engine.shares_start = False`` turns that off. After overwriting weights, run ``engine.restart()`` on all ranks.

Exact diffusion needs ``lr``, syncs of optimizer states need ``optimizer_state``, and methods that take the steps themselves
need ``optimizers``. With these, error feedback also sees your clipping. In float16, pass the loss scale to ``watch_gradients`` and
``on_gradients``. With ``gradient_groups``, call ``on_gradients(group=k)``.

Create a ``ProcessGroupWorld`` at the same point on all ranks. With its ``leave_out``, skip the forward and backward pass while
``engine.is_late``.

``engine.state_dict()`` holds the whole state of this replica's plan: anchors, outer optimizers, error memories, pending
messages, counters. Save it on each rank, with the model and the inner optimizer. To resume, copy the weights in place, since
they are views of the engine's buffers, and call ``load_state_dict``.

``Simulation`` covers problems that are given as a function. For a custom loop use simulated worlds and ``lockstep``, which runs
the generators of all ranks until each waits for the others. ``run`` of a single simulated rank raises ``SyncError``, since no
other rank would answer.

```python
import torch

import lightning_dopt as dopt
from lightning_dopt.comm import lockstep

worlds = dopt.SimulatedWorld.create(2)
weights = [torch.full((3,), float(rank)) for rank in range(2)]
engines = [dopt.Engine(dopt.plans.local_sgd(1), {"w": w}, world) for w, world in zip(weights, worlds)]
with torch.no_grad():
    lockstep([engine.after_step() for engine in engines])
assert all(torch.equal(w, torch.full((3,), 0.5)) for w in weights)
assert worlds[0].ledger.entries["parameters"].bytes == 12  # an all-reduce of 12 bytes over two ranks
```

Asynchronous, elastic, pipelined, sharded, zeroth-order and bilevel training have engines of their own, in their packages.
"""

from lightning_dopt.engine.engine import Engine

__all__ = ["Engine"]
