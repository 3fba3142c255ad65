"""Runs a plan around the optimizer step of any loop.

A round passes through these classes, from the top down::

    Engine            has the methods that a training loop calls
    Rounds            orders sends and applies; for gradients, GradientHalf does
    SyncRunner        runs one sync on all of its lanes
    LaneRunner        forms the message, takes the outer step, and merges the result
    Channel           keeps the codec's state, and chooses the transport
    MessageExchange   adds the error memory, encodes, transfers, decodes and combines

``Engine`` gets its constructor from ``assembly``, its forecasts of steps from ``outlook``, and its checkpoints from ``state``.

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
