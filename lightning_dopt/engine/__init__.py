"""Runs a plan around the optimizer step of any loop.

A round passes through these classes, from the top down::

    Engine            has the methods that a training loop calls
    Rounds            orders sends and applies; for gradients, GradientHalf does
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
* **Gradients** run through ``gradient_half`` and ``gradient_runner``. ``bucket_order``, ``unreached`` and ``hops`` decide when
  a bucket moves, and ``alarm`` spares the flags.
* **A message** passes ``channel``, ``exchange``, ``encoder``, ``transfers``, ``received`` and ``weighted``, and is a ``flight``
  meanwhile, perhaps on a ``side_stream``. ``phased``, ``by_neighbor``, ``rounded`` and ``sites`` are other kinds of channels.
* **Outer steps** move an anchor in ``outer_step``, and a replica in ``own_steps`` and ``replica_step``. ``traits`` has the facts
  that they need, ``table_steps`` scales the steps of embeddings, and ``variates`` corrects for different data.
* **State between steps** has one interface, in ``carried``. ``carried_syncs`` and ``channel_state`` hold that of the syncs, and
  ``resolved`` the choices that a resumed run keeps.
* **Undone steps** are found by ``spikes``, and by ``writes`` and ``rollbacks`` from a sample of ``lines``. ``findings`` reads
  their results from an accelerator.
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
"""

from lightning_dopt.engine.engine import Engine

__all__ = ["Engine"]
